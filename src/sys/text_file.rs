//! Reads text files in the encodings that editors use: UTF-8 and UTF-16. Also checks that the permissions of a key file
//! keep the key secret.

use std::{
    fs::Metadata,
    io::{self, Read},
    os::unix::fs::MetadataExt as _,
};

use rustix::process::{Gid, getegid, getgroups};

/// Returns true if the permissions of a file keep it secret. Normally, only the owner may have access.
///
/// The file's group may also have read access, if both of these conditions hold:
///
/// - Root owns the file.
/// - The group is root's group or a group of this process.
///
/// systemd and Kubernetes use such permissions to give keys to a service.
pub fn is_secret(file: &Metadata) -> bool {
    let group = Gid::from_raw(file.gid());
    let is_own = || getegid() == group || getgroups().is_ok_and(|own| own.contains(&group));
    let is_shown = file.uid() == 0 && (group.is_root() || is_own());
    file.mode() & of_strangers(is_shown) == 0
}

fn of_strangers(is_shown_to_group: bool) -> u32 {
    if is_shown_to_group { 0o037 } else { 0o077 }
}

/// Reads a text file of at most `most` bytes, and returns the text in UTF-8 without a byte order mark.
///
/// The file can contain UTF-8 or UTF-16. UTF-16 text must begin with a byte order mark. If a file has no byte order
/// mark, the function returns the bytes unchanged, even if they are not valid UTF-8.
///
/// # Errors
///
/// Returns `InvalidData` if the file has more than `most` bytes. Returns the error of the operating system if the
/// file is not readable.
pub fn read(file: impl Read, most: u64) -> io::Result<Vec<u8>> {
    read_bytes(file, most).map(to_utf8)
}

/// Reads a file of at most `most` bytes, and does not decode it.
///
/// # Errors
///
/// The same errors as [`read`].
pub fn read_bytes(file: impl Read, most: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(most.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > most {
        let why = format!("it has more than {most} bytes");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(bytes)
}

fn to_utf8(mut bytes: Vec<u8>) -> Vec<u8> {
    let unit = match bytes[..] {
        [0xef, 0xbb, 0xbf, ..] => return bytes.split_off(3),
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return bytes,
    };
    // UTF-16 uses two bytes for each code unit. If a single byte is left at the end, the text is incomplete. A
    // replacement character then shows the missing part.
    let units = bytes[2..]
        .chunks(2)
        .map(|pair| pair.try_into().map_or(0xfffd, unit));
    let text = char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER));
    text.collect::<String>().into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_may_read_a_key_of_root_and_nobody_else_may() {
        let secret =
            |shown| [0o600, 0o440, 0o640, 0o660, 0o644].map(|mode| mode & of_strangers(shown) == 0);
        assert_eq!(secret(true), [true, true, true, false, false]);
        assert_eq!(secret(false), [true, false, false, false, false]);
    }

    #[test]
    fn a_text_is_the_same_however_an_editor_saved_it() {
        let text = "n1:7946 # Büro 🏠\r\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("\u{feff}{text}")
                .encode_utf16()
                .flat_map(bytes)
                .collect()
        };
        for saved in [
            text.into(),
            format!("\u{feff}{text}").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(read(&saved[..], 100).unwrap(), text.as_bytes());
        }
    }

    #[test]
    fn what_is_cut_off_too_long_or_of_another_encoding_is_not_taken_for_something_else() {
        assert_eq!(
            read(&b"\xff\xfea\0b"[..], 5).unwrap(),
            "a\u{fffd}".as_bytes()
        );
        assert_eq!(read(&b"B\xfcro"[..], 4).unwrap(), b"B\xfcro");
        assert!(read(&b"12345"[..], 4).is_err());
    }
}
