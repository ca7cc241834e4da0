//! What is left of a long message that walpost does not read. Any role that may connect can write logical
//! messages of up to 1 GB: they count in the positions of rows, and their content is of no use, or
//! too long for any record. So do rows of other tables in the publication.

use bytes::{BufMut, Bytes, BytesMut};

use crate::core::record::emitted::{COMMAND, PREFIX};
use crate::core::wal::pgoutput::{CUT, bytes::Reader, message::ServerMessage};

/// This many bytes of a message's body tell what of it is needed.
pub const HEAD: usize = 64;

/// In bytes: so much stays of a body that is cut. It holds what `walpost.emit` writes before the payload.
pub const BEGINNING: usize = 128 << 10;

/// Where the flags of a logical message are: behind the head of XLogData and the tag.
const FLAGS: usize = 26;

/// What stays of a long message.
pub enum Abridged {
    /// See [`cut`].
    Beginning,
    /// In its place: a logical message without content.
    Counted(Bytes),
}

/// Of a body of `length` bytes that begins with `head`; `None`: all of it is needed. `longest`: longer messages that
/// may be events are cut, and with 0 none is read. `is_passed`: whether rows of the table with this OID are passed over.
pub fn abridged(
    head: &[u8; HEAD],
    length: usize,
    longest: usize,
    is_passed: impl Fn(u32) -> bool,
) -> Option<Abridged> {
    let Ok(ServerMessage::XLogData { data, .. }) = ServerMessage::parse(head) else {
        return None;
    };
    let mut r = Reader::new("head", data);
    let (is_transactional, lsn, prefix) = match r.u8().ok()? {
        b'M' => {
            let is_transactional = r.u8().ok()? & 1 != 0;
            let lsn = r.lsn().ok()?;
            // Ours are short; of others it is enough to know that they aren't.
            let prefix = r.bytes_to_zero().unwrap_or_default();
            // Any other prefix may be one that an outbox lists.
            if longest > 0 && is_transactional && prefix != COMMAND {
                return (length > longest).then_some(Abridged::Beginning);
            }
            let is_ours = [PREFIX, COMMAND].contains(&prefix);
            (
                is_transactional,
                lsn.bytes(),
                if is_ours { prefix } else { b"" },
            )
        }
        b'I' if is_passed(r.u32().ok()?) => (true, 0, &b""[..]),
        // Passed over, and not counted.
        b'U' | b'D' => (false, 0, &b""[..]),
        _ => return None,
    };
    let mut left = BytesMut::from(&head[..head.len() - data.len()]);
    left.put_slice(&[b'M', is_transactional.into()]);
    left.put_u64(lsn);
    left.put_slice(prefix);
    left.put_slice(&[0; 5]); // The prefix's end, and the content's length.
    Some(Abridged::Counted(left.freeze()))
}

/// The beginning of a logical message's body, marked as such.
pub fn cut(beginning: &[u8]) -> Bytes {
    let mut left = BytesMut::from(beginning);
    left[FLAGS] |= CUT;
    left.freeze()
}
