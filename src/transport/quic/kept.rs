//! Finds what quiche may keep of a packet that it has accepted.
//!
//! quiche copies each STREAM frame into an allocation of its own, and keeps that until its last
//! byte is read. It reports neither their number, nor those behind a gap, nor how much they
//! overlap. But it decrypts a packet in the caller's buffer, so the frames can be read there (RFC
//! 9000 §19).

use octets::{BufferTooShortError, Octets};

use super::token::ID_BYTES;

/// The length of the authentication tag, with each cipher of QUIC.
const TAG_BYTES: usize = 16;

/// The data of one STREAM frame. Other frames that can open a stream count as an empty piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::transport) struct Piece {
    pub(in crate::transport) stream: u64,
    /// The offset after its last byte.
    pub(in crate::transport) end: u64,
    pub(in crate::transport) bytes: usize,
}

/// Calls `keep` for each piece of a decrypted packet, and returns the highest packet number that it
/// acknowledges, or 0. Returns `None` if the packet has anything that a client does not send after
/// its handshake, such as a CRYPTO frame.
pub(in crate::transport) fn for_each_piece(packet: &[u8], keep: impl FnMut(Piece)) -> Option<u64> {
    let first = *packet.first()?;
    if first & 0x80 != 0 {
        return None;
    }
    let number_bytes = usize::from(first & 0x03) + 1;
    let end = packet.len().checked_sub(TAG_BYTES)?;
    let frames = packet.get(1 + ID_BYTES + number_bytes..end)?;
    read_frames(&mut Octets::with_slice(frames), keep).ok()
}

/// Fails if a frame is short or unexpected.
fn read_frames(frames: &mut Octets<'_>, mut keep: impl FnMut(Piece)) -> octets::Result<u64> {
    let mut acknowledged = 0;
    while frames.cap() > 0 {
        match frames.get_varint()? {
            // PADDING and PING
            0x00 | 0x01 => {}
            // ACK, without and with the counts of ECN
            kind @ (0x02 | 0x03) => {
                acknowledged = acknowledged.max(frames.get_varint()?);
                skip_numbers(frames, 1)?;
                let ranges = frames.get_varint()?;
                skip_numbers(frames, 1 + 2 * ranges)?;
                skip_numbers(frames, if kind == 0x03 { 3 } else { 0 })?;
            }
            kind @ 0x08..=0x0f => keep(read_piece(frames, kind)?),
            // RESET_STREAM, STOP_SENDING and MAX_STREAM_DATA
            kind @ (0x04 | 0x05 | 0x11) => {
                let stream = frames.get_varint()?;
                skip_numbers(frames, if kind == 0x04 { 2 } else { 1 })?;
                keep(Piece {
                    stream,
                    end: 0,
                    bytes: 0,
                });
            }
            // The other frames of flow control, and RETIRE_CONNECTION_ID.
            0x10 | 0x12..=0x14 | 0x16 | 0x17 | 0x19 => skip_numbers(frames, 1)?,
            0x15 => skip_numbers(frames, 2)?,
            // PATH_CHALLENGE and PATH_RESPONSE
            0x1a | 0x1b => frames.skip(8)?,
            // CONNECTION_CLOSE, after which quiche takes no frame, and a DATAGRAM without a length.
            0x1c | 0x1d | 0x30 => break,
            // quiche's queue of datagrams has a limit.
            0x31 => _ = frames.get_bytes_with_varint_length()?,
            _ => return Err(BufferTooShortError),
        }
    }
    Ok(acknowledged)
}

fn skip_numbers(frames: &mut Octets<'_>, count: u64) -> octets::Result<()> {
    for _ in 0..count {
        frames.get_varint()?;
    }
    Ok(())
}

fn read_piece(frames: &mut Octets<'_>, kind: u64) -> octets::Result<Piece> {
    let stream = frames.get_varint()?;
    let offset = if kind & 0x04 != 0 {
        frames.get_varint()?
    } else {
        0
    };
    let bytes = if kind & 0x02 != 0 {
        frames.get_bytes_with_varint_length()?.len()
    } else {
        frames.get_bytes(frames.cap())?.len()
    };

    let end = offset + bytes as u64;
    Ok(Piece { stream, end, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pieces(frames: &[u8]) -> Option<Vec<(u64, u64, usize)>> {
        let packet = [
            &[0x41][..],
            &[7; ID_BYTES],
            &[0, 1],
            frames,
            &[0; TAG_BYTES],
        ]
        .concat();
        let mut pieces = Vec::new();
        for_each_piece(&packet, |it| pieces.push((it.stream, it.end, it.bytes)))?;
        Some(pieces)
    }

    #[test]
    fn the_pieces_of_streams_are_found_among_other_frames() {
        let ack = [0x02, 9, 0, 1, 0, 0, 0];
        let with_offset = [0x0e, 4, 0x41, 0x00, 2, b'h', b'i'];
        let datagram = [0x31, 2, 0x08, 0x08];
        let to_the_end = [0x08, 8, b'a', b'b', b'c'];
        let frames = [
            &ack[..],
            &with_offset,
            &[0, 1, 0x11, 12, 1],
            &datagram,
            &to_the_end,
        ]
        .concat();
        assert_eq!(
            pieces(&frames),
            Some(vec![(4, 258, 2), (12, 0, 0), (8, 3, 3)])
        );
    }

    #[test]
    fn a_packet_with_an_unexpected_or_short_frame_is_not_read() {
        let crypto = [0x06, 9, 1, 0];
        let endless_ack = [0x02, 9, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
        for frames in [&crypto[..], &endless_ack, &[0x0a, 4, 9, 0], &[0x0e, 4]] {
            assert_eq!(pieces(frames), None, "{frames:?}");
        }
        assert_eq!(for_each_piece(&[0x40; 9], |_| ()), None);
        assert_eq!(for_each_piece(&[0xc0; 99], |_| ()), None);
    }
}
