//! Replaces a long frame whose content is not needed by a short one, so that it takes no memory.
//!
//! Any role that may connect can write logical messages of up to 1 GB, and other tables in the
//! publication can have rows of that size. Such a frame cannot simply be dropped: every insert and
//! every transactional message counts in the positions of its transaction's rows. So the replacement
//! counts exactly if the original would have.
//!
//! | long frame | replacement |
//! |---|---|
//! | An insert into a wanted table | None: the frame is needed whole |
//! | An insert into another table | An empty transactional message |
//! | A message that may be an event | None, or its beginning if it is too long for any record |
//! | Any other message | The message without its content |
//! | An update or a delete | An empty message that is not transactional |

use std::collections::HashSet;

use bytes::{BufMut, Bytes, BytesMut};

use crate::core::{
    record::emitted::{COMMAND, PREFIX},
    wal::pgoutput::{CUT, bytes::Reader, message::ServerMessage},
};

/// The first bytes of a frame, this many, show whether it is needed.
const HEAD: usize = 64;

/// A message that is cut keeps this many bytes. They hold what `walpost.emit` writes before the payload.
pub const BEGINNING: usize = 128 << 10;

/// The offset of a logical message's flags in its frame, after the header of XLogData and the tag.
const FLAGS: usize = 26;

/// What is to be done with a long frame that has arrived in part.
pub enum LongFrame {
    /// More of it must arrive before that can be decided.
    Undecided,
    Keep,
    /// Pass this frame on instead, and discard the original.
    Replace(Bytes),
}

/// The rules that say which long frames are needed.
#[derive(Default)]
pub struct Truncation {
    /// A logical message of more bytes is too long for any record. 0 says that no message is an event.
    longest_message: usize,
    /// The OIDs of the tables whose rows are not needed.
    unwanted_tables: HashSet<u32>,
}

impl Truncation {
    pub fn set_longest_message(&mut self, bytes: usize) {
        self.longest_message = bytes;
    }

    pub fn set_wanted(&mut self, table: u32, is_wanted: bool) {
        if is_wanted {
            self.unwanted_tables.remove(&table);
        } else {
            self.unwanted_tables.insert(table);
        }
    }

    /// Decides on a frame from the part that has `arrived`. Its whole message has `length` bytes.
    pub fn decide(&self, arrived: &[u8], length: usize) -> LongFrame {
        if arrived.len() < HEAD {
            return LongFrame::Undecided;
        }
        // A frame that cannot be parsed is kept, so that the decoder reports it.
        self.shorten(arrived, length).unwrap_or(LongFrame::Keep)
    }

    /// Applies the table at the top of this file. Returns `None` if the frame's head cannot be parsed.
    fn shorten(&self, arrived: &[u8], length: usize) -> Option<LongFrame> {
        let head = &arrived[..HEAD];
        let Ok(ServerMessage::XLogData { data, .. }) = ServerMessage::parse(head) else {
            return None;
        };
        let header = &head[..HEAD - data.len()];
        let mut change = Reader::new("head", data);
        Some(match change.u8().ok()? {
            b'M' => {
                let is_transactional = change.u8().ok()? & 1 != 0;
                let lsn = change.lsn().ok()?;
                // The prefixes of walpost are short, so one that ends beyond the head is not among them.
                let prefix = change.bytes_to_zero().unwrap_or_default();
                // An outbox may list any prefix but that of an operator's command.
                if self.longest_message > 0 && is_transactional && prefix != COMMAND {
                    return Some(self.keep_or_cut(arrived, length));
                }
                let is_ours = [PREFIX, COMMAND].contains(&prefix);
                let prefix = if is_ours { prefix } else { b"" };
                empty_message(header, is_transactional, lsn.bytes(), prefix)
            }
            b'I' if self.unwanted_tables.contains(&change.u32().ok()?) => {
                empty_message(header, true, 0, b"")
            }
            b'U' | b'D' => empty_message(header, false, 0, b""),
            _ => LongFrame::Keep,
        })
    }

    /// Keeps a message that may be an event. If it is too long, its beginning is kept and flagged as cut.
    fn keep_or_cut(&self, arrived: &[u8], length: usize) -> LongFrame {
        if length <= self.longest_message {
            return LongFrame::Keep;
        }
        let Some(beginning) = arrived.get(..BEGINNING) else {
            return LongFrame::Undecided;
        };
        let mut frame = BytesMut::from(beginning);
        frame[FLAGS] |= CUT;
        LongFrame::Replace(frame.freeze())
    }
}

/// Builds a replacement from the original's XLogData `header` and a logical message without content.
fn empty_message(header: &[u8], is_transactional: bool, lsn: u64, prefix: &[u8]) -> LongFrame {
    let mut frame = BytesMut::from(header);
    frame.put_slice(&[b'M', is_transactional.into()]);
    frame.put_u64(lsn);
    frame.put_slice(prefix);
    frame.put_u8(0); // This ends the prefix.
    frame.put_u32(0); // This is the length of the content.
    LongFrame::Replace(frame.freeze())
}
