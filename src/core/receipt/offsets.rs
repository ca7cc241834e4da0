//! The headers of a receipt. With them a starting publisher can check the last commit of its predecessor.
//!
//! | header | content | missing in |
//! |---|---|---|
//! | `walpost_offsets` | an entry for each partition of the transaction | 0.3.0 |
//! | `walpost_epochs` | for each of those entries 4 bytes: the leader epoch, or the lowest number if unknown | 0.3.0, 0.4.0 |
//! | `walpost_open` | an entry for each earlier transaction that may be open since a doubt | those, and most receipts |
//!
//! A version ignores the headers that it does not write. Numbers are big-endian. An entry is:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | the length of the topic's name; 0 for the topic of the entry before |
//! | up to 249 | the name |
//! | 4 | the partition |
//! | 8 | the offset |

use std::fmt;

use bytes::{Buf as _, BufMut as _};

use crate::{core::record::topic_template::is_valid_topic, fault};

const OFFSETS: &str = "walpost_offsets";
const EPOCHS: &str = "walpost_epochs";
const OPEN: &str = "walpost_open";

const UNKNOWN_EPOCH: i32 = i32::MIN;

/// The size of an entry and its epoch without the topic's name, and with the longest name that Kafka allows.
pub const ENTRY_BYTES: usize = 17;
pub const MAX_ENTRY_BYTES: usize = ENTRY_BYTES + 249;

/// Each receipt repeats `walpost_open` while a transaction is open. This is enough for about 2,500 partitions.
const MAX_OPEN_BYTES: usize = 32 << 10;

/// The offset of a transaction's first record in one partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FirstOffset {
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    /// A leader epoch that the partition had before the commit was requested.
    pub epoch: Option<i32>,
}

impl FirstOffset {
    pub fn new(topic: &str, partition: i32, offset: i64) -> Self {
        FirstOffset {
            topic: topic.to_owned(),
            partition,
            offset,
            epoch: None,
        }
    }

    /// Returns the topic and the partition.
    pub fn key(&self) -> (String, i32) {
        (self.topic.clone(), self.partition)
    }
}

impl fmt::Display for FirstOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {} of topic {}", self.partition, self.topic)
    }
}

/// Names and values.
pub type HeaderList = Vec<(&'static str, Vec<u8>)>;

/// What the headers of one receipt contain.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReceiptHeaders {
    pub offsets: Vec<FirstOffset>,
    pub open: Vec<FirstOffset>,
}

impl ReceiptHeaders {
    /// `header` returns a header's value by its name. Returns `None` if one is damaged.
    pub fn parse<'a>(header: impl Fn(&str) -> Option<&'a [u8]>) -> Option<Self> {
        let mut offsets = parse(header(OFFSETS).unwrap_or_default())?;
        if let Some(mut epochs) = header(EPOCHS).filter(|_| !fault!(ForgetEpochs)) {
            if epochs.len() != offsets.len() * size_of::<i32>() {
                return None;
            }
            for first in &mut offsets {
                first.epoch = Some(epochs.get_i32()).filter(|epoch| *epoch != UNKNOWN_EPOCH);
            }
        }
        let open = parse(header(OPEN).unwrap_or_default())?;
        Some(ReceiptHeaders { offsets, open })
    }
}

/// Returns a receipt's headers. The entries of `open` get at most `spare_bytes`.
pub fn to_headers(offsets: &[FirstOffset], open: &[FirstOffset], spare_bytes: usize) -> HeaderList {
    let epochs = offsets
        .iter()
        .map(|first| first.epoch.unwrap_or(UNKNOWN_EPOCH));
    let mut headers = vec![
        (OFFSETS, to_entries(offsets, usize::MAX)),
        (EPOCHS, epochs.flat_map(i32::to_be_bytes).collect()),
    ];
    if !open.is_empty() && !fault!(ForgetOpen) {
        headers.push((OPEN, to_entries(open, spare_bytes.min(MAX_OPEN_BYTES))));
    }
    headers
}

fn to_entries(offsets: &[FirstOffset], max_bytes: usize) -> Vec<u8> {
    let mut header = Vec::new();
    let mut previous = "";
    for first in offsets {
        let name = if first.topic == previous {
            ""
        } else {
            &first.topic
        };
        if header.len() + ENTRY_BYTES + name.len() > max_bytes {
            break;
        }
        header.put_u8(u8::try_from(name.len()).expect("Kafka has accepted the name"));
        header.extend_from_slice(name.as_bytes());
        header.put_i32(first.partition);
        header.put_i64(first.offset);
        previous = &first.topic;
    }
    header
}

fn parse(mut header: &[u8]) -> Option<Vec<FirstOffset>> {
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
        offsets.push(FirstOffset::new(topic, partition, offset));
    }
    Some(offsets)
}
