//! The header of a receipt that says where its transaction begins in each partition. With it a starting publisher can
//! check the last commit of its predecessor. Version 0.3.0 neither writes nor reads the header.
//!
//! # Format
//!
//! One entry for each partition. Numbers are big-endian.
//!
//! | bytes | content |
//! |---|---|
//! | 1 | the length of the topic's name; 0 for the topic of the entry before |
//! | up to 249 | the name |
//! | 4 | the partition |
//! | 8 | the offset |

use std::fmt;

use bytes::{Buf as _, BufMut as _};

use crate::core::record::topic_template::is_valid_topic;

pub const HEADER: &str = "walpost_offsets";

/// The size of an entry without its topic's name, and with the longest name that Kafka allows.
pub const ENTRY_BYTES: usize = 13;
pub const MAX_ENTRY_BYTES: usize = ENTRY_BYTES + 249;

/// The offset of a transaction's first record in one partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FirstOffset {
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
}

impl fmt::Display for FirstOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {} of topic {}", self.partition, self.topic)
    }
}

pub fn to_header(offsets: &[FirstOffset]) -> Vec<u8> {
    let mut header = Vec::new();
    let mut previous = "";
    for first in offsets {
        let name = if first.topic == previous {
            ""
        } else {
            &first.topic
        };
        header.put_u8(u8::try_from(name.len()).expect("Kafka has accepted the name"));
        header.extend_from_slice(name.as_bytes());
        header.put_i32(first.partition);
        header.put_i64(first.offset);
        previous = &first.topic;
    }
    header
}

pub(super) fn parse(mut header: &[u8]) -> Option<Vec<FirstOffset>> {
    let mut offsets = Vec::new();
    let mut topic = "";
    while let Ok(length) = header.try_get_u8() {
        if length > 0 {
            topic = str::from_utf8(header.split_off(..usize::from(length))?).ok()?;
        }
        let partition = header.try_get_i32().ok()?;
        let offset = header.try_get_i64().ok()?;
        if !is_valid_topic(topic) || partition < 0 || offset < 0 {
            return None;
        }
        offsets.push(FirstOffset {
            topic: topic.to_owned(),
            partition,
            offset,
        });
    }
    Some(offsets)
}
