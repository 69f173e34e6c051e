//! Reads text files in the encodings that editors use: UTF-8 and UTF-16.

use std::io::{self, Read};

pub use super::files::is_secret;

/// Reads a text file of at most `max_bytes` bytes, and returns the text in UTF-8 without a byte
/// order mark.
///
/// The file can contain UTF-8 or UTF-16. UTF-16 text must begin with a byte order mark. If a file
/// has no byte order mark, the function returns the bytes unchanged, even if they are not valid
/// UTF-8.
///
/// # Errors
///
/// Returns `InvalidData` if the file has more than `max_bytes` bytes. Returns the error of the
/// operating system if the file is not readable.
pub fn read(file: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    read_bytes(file, max_bytes).map(to_utf8)
}

/// Reads a file of at most `max_bytes` bytes, and does not decode it.
///
/// # Errors
///
/// The same errors as [`read`].
pub fn read_bytes(file: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.take(max_bytes.saturating_add(1))
        .read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let why = format!("it has more than {max_bytes} bytes");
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

    // UTF-16 uses two bytes for each code unit. If a single byte is left at the end, the text is
    // incomplete. A replacement character then shows the missing part.
    let units = bytes[2..]
        .chunks(2)
        .map(|pair| pair.try_into().map_or(0xfffd, unit));
    char::decode_utf16(units)
        .map(|decoded| decoded.unwrap_or(char::REPLACEMENT_CHARACTER))
        .collect::<String>()
        .into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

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
