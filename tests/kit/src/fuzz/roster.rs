//! The fuzz target for the file in which a node saves its members.

use nodosum::unversioned::roster::Image;
use ring::digest;

/// Decodes the input as it is, and with a correct checksum. Without one, the decoder rejects almost
/// every input.
pub(super) fn decode(data: &[u8]) {
    let with_checksum = [data, digest::digest(&digest::SHA256, data).as_ref()].concat();
    for bytes in [data, &with_checksum] {
        if let Ok(image) = Image::decode(bytes) {
            assert_eq!(Image::decode(&image.encode()), Ok(image));
        }
    }
}
