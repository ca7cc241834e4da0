//! The narrowest `--key` and `--topic` with which `walpost replay` selects some rows.

use serde_json::{Value, json};

use super::address::Address;
use crate::{
    core::record::{mapping::Encoding, row::OutboxRow},
    tools::audit::judge::findings::SharedAddress,
};

/// A longer key is unfit for a command line.
const LONGEST_KEY: usize = 1024;

/// A part is `None` if it does not restrict the replay.
#[derive(Clone, Debug, Default)]
pub struct ReplayScope {
    pub key: Option<String>,
    pub topic: Option<String>,
}

impl ReplayScope {
    /// Returns the scope of a row and the other rows of its key and topic.
    pub fn of(row: &OutboxRow<'_>, address: &Address<'_>) -> ReplayScope {
        ReplayScope {
            key: key_argument(row),
            topic: address.topic.map(str::to_owned),
        }
    }

    /// Widens the scope of one event to a set of events that includes it.
    pub fn widened_to(self, shared: SharedAddress) -> ReplayScope {
        ReplayScope {
            key: self.key.filter(|_| shared.key.is_some()),
            topic: self.topic.filter(|_| shared.topic.is_some()),
        }
    }
}

/// Returns the text of the key's column, which `--key` is compared with. A `bytea` has the form `\x…` there.
fn key_argument(row: &OutboxRow<'_>) -> Option<String> {
    let text = row.text(row.shape.key?).ok()??;
    let text = str::from_utf8(text).ok()?;
    let looks_encoded = || {
        text.parse::<Value>()
            .is_ok_and(|it| it.is_string() || it.is_object())
    };
    // `--key` also takes a key as its encoding writes it, and would unwrap such text.
    (text.len() <= LONGEST_KEY).then(|| match row.shape.mapping.key_encoding {
        Encoding::Json if looks_encoded() => json!(text).to_string(),
        Encoding::JsonWithSchema if looks_encoded() => json!({"payload": text}).to_string(),
        _ => text.to_owned(),
    })
}
