//! What "the same aggregate" and "the same event" mean, for the inbox, the version guard and held keys.
//!
//! Keys and ids are unique only within a *scope*: the record's header `aggregate_type`, or in a
//! queue, which can carry several topics, otherwise its header `walpost_topic`.
//!
//! - Two records are of the same aggregate if key and scope are equal.
//! - They are the same event if id and scope are equal. Two topics in one queue can have the same
//!   aggregate type, so there a record with a scope must also have the same key.
//! - Otherwise a record with a known id and another key has a *reused id*, as after a restore that set a sequence
//!   back. It may also be a repeat after a change of `key`, so an operator decides. A uuid is never reused.
//! - What is not known matches anything. So state that was stored without a scope stays valid.
//!
//! The tables have one row for each id. The first event with an id is stored under that id, and any
//! other under a longer name: order 7 is `7`, and payment 7 then `7@@payment`.
//!
//! With handler `http` the name is also the `Idempotency-Key`. The service gets it before the inbox
//! does, and may keep it for longer, so it must not depend on which event came first. There only one
//! recorded scope uses plain ids, and every other always uses longer names, unless the id is a uuid.

use std::collections::HashMap;

use super::record::ConsumerRecord;
use crate::{base::uuid_text, core::sink::rabbitmq::message::SCOPES};

/// Characters of a scope in a name, which must fit into an index entry.
const SCOPE_IN_NAME: usize = 200;

/// Returns the headers that can be a record's scope; the first that it has counts. They are `aggregate_type` and,
/// only in a queue, `walpost_topic`.
pub fn scope_headers(is_queue: bool) -> &'static [&'static str] {
    if is_queue { &SCOPES } else { &SCOPES[..1] }
}

/// Whether two scopes, or two keys, can be equal. `None` is not known, and matches anything. In SQL it is
/// `coalesce(a = b, true)`.
pub fn may_equal<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
    one.zip(other).is_none_or(|(one, other)| one == other)
}

/// Returns column `key_hash` of the inbox. Block "key hash" of the statements computes the same.
pub fn key_hash(key: &[u8]) -> i32 {
    // With OpenSSL 3, the function `sha256` looks its algorithm up in each call, which takes longer than the hash.
    let mut hasher = openssl::sha::Sha256::new();
    hasher.update(key);
    let [a, b, c, d, ..] = hasher.finish();
    i32::from_be_bytes([a, b, c, d])
}

/// Whether the id is unique without its scope. `record_plain_scope.sql` has the same test.
pub fn is_uuid(id: &str) -> bool {
    let id = id.strip_prefix("urn:uuid:").unwrap_or(id);
    uuid_text::parse_digits(id, b"-{}\"").is_some()
}

/// Returns the name for the dead letter of a table's event with a version. Such an event stays out of the
/// inbox, so nothing shows whether another one has its id.
pub fn name_with_version(record: &ConsumerRecord) -> Option<String> {
    let version = record.row_version()?;
    let event = EventIdentity {
        id: &record.event_id,
        scope: record.scope.as_deref(),
        key_hash: record.key.as_deref().map(key_hash),
        is_from_queue: false,
    };
    let name = event.name_with(event.scope.unwrap_or_default(), event.key_hash);
    // A tombstone can have the id and the version of the state before it.
    let kind = record.value.as_ref().map_or("@@tombstone", |_| "");
    Some(format!("{name}@@{version}{kind}"))
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Aggregate {
    pub key: Vec<u8>,
    pub scope: Option<String>,
}

/// What tells an event from others.
#[derive(Clone, Copy, Debug)]
pub struct EventIdentity<'a> {
    pub id: &'a str,
    pub scope: Option<&'a str>,
    /// `None`: it has no key.
    pub key_hash: Option<i32>,
    pub is_from_queue: bool,
}

impl EventIdentity<'_> {
    /// Returns the name under which it is stored if another event has its id. Without a scope it has none.
    pub fn longer_name(&self) -> Option<String> {
        Some(self.name_with(self.scope?, self.key_hash.filter(|_| self.is_from_queue)))
    }

    /// Returns the name under which it is stored if its id is reused. `None`: its id cannot count as reused.
    pub fn name_if_reused(&self) -> Option<String> {
        let has_key_in_longer_name = self.is_from_queue && self.scope.is_some();
        let key_hash = self.key_hash?;
        (!has_key_in_longer_name && !is_uuid(self.id))
            .then(|| self.name_with(self.scope.unwrap_or_default(), Some(key_hash)))
    }

    fn name_with(&self, scope: &str, key_hash: Option<i32>) -> String {
        let end = scope.char_indices().nth(SCOPE_IN_NAME);
        let (id, scope) = (self.id, end.map_or(scope, |(end, _)| &scope[..end]));
        match key_hash {
            Some(hash) => format!("{id}@@{scope}@@{hash:x}"),
            None => format!("{id}@@{scope}"),
        }
    }

    /// Whether `stored`, which has this event's id, may be the same event.
    fn is(&self, stored: &StoredEvent) -> bool {
        may_equal(self.scope, stored.scope.as_deref())
            && (!self.is_from_queue || may_equal(self.key_hash, stored.key_hash))
    }
}

/// What the inbox or a dead letter has under a name.
#[derive(Clone, Debug, Default)]
pub struct StoredEvent {
    pub scope: Option<String>,
    pub key_hash: Option<i32>,
    /// With `offset`, the record that was stored under this name.
    pub partition: i32,
    pub offset: i64,
    pub is_in_inbox: bool,
    pub has_letter: bool,
}

impl StoredEvent {
    /// Describes a record that is about to be stored.
    pub fn of(record: &ConsumerRecord, key_hash: Option<i32>) -> Self {
        StoredEvent {
            scope: record.scope.clone(),
            key_hash,
            partition: record.partition,
            offset: record.offset,
            ..StoredEvent::default()
        }
    }
}

/// Returns the event's longer name if it is, or has to be, stored under that one. `stored` must
/// have what exists under all of its names. With `needs_suffix` the event gets the longer name even
/// if its id is free, as handler `http` requires for all scopes but one.
/// Returns `None` if its name is its id.
pub fn longer_name_if_needed(
    event: &EventIdentity<'_>,
    needs_suffix: bool,
    stored: &HashMap<String, StoredEvent>,
) -> Option<String> {
    let is_id_taken = stored
        .get(event.id)
        .map_or(needs_suffix, |first| !event.is(first));
    // The inbox may have forgotten the first event, and still have this one. That also applies to a reused id.
    let longer = event.longer_name();
    let longer = longer.filter(|name| is_id_taken || stored.contains_key(name));
    let first = stored.get(longer.as_deref().unwrap_or(event.id));
    let has_other_key = first.is_some_and(|first| !may_equal(event.key_hash, first.key_hash));
    let reused = event.name_if_reused();
    reused
        .filter(|name| has_other_key || stored.contains_key(name))
        .or(longer)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The inbox has names that depend on this rule.
    #[test]
    fn a_uuid_is_32_hex_digits_among_hyphens_braces_and_quotes() {
        for id in uuid_text::tests::spellings() {
            let digits = id.strip_prefix("urn:uuid:").unwrap_or(&id);
            let digits = digits.replace(['-', '{', '}', '"'], "");
            let expected = digits.len() == 32 && digits.bytes().all(|it| it.is_ascii_hexdigit());
            assert_eq!(is_uuid(&id), expected, "{id}");
        }
    }

    #[test]
    fn an_id_is_shared_only_by_events_that_are_known_to_differ() {
        let (order, payment) = (Some("order"), Some("payment"));
        for (name, first, scope, key, is_from_queue, expected) in [
            ("7", order, order, 1, true, None),
            ("7", order, payment, 1, false, Some("7@@payment")),
            ("7", order, payment, 1, true, Some("7@@payment@@1")),
            ("7", order, order, 2, false, Some("7@@order@@2")),
            ("7", None, None, 2, false, Some("7@@@@2")),
            ("7@@order@@1", order, order, 1, false, Some("7@@order@@1")),
            ("7", order, order, 2, true, Some("7@@order@@2")),
            ("7", order, None, 2, true, Some("7@@@@2")),
            ("7", None, payment, 1, true, None),
            ("7", None, payment, 2, true, Some("7@@payment@@2")),
            ("7@@payment", payment, payment, 1, false, Some("7@@payment")),
            ("7@@payment", payment, order, 1, false, None),
        ] {
            let stored = StoredEvent {
                scope: first.map(Into::into),
                key_hash: Some(1),
                ..StoredEvent::default()
            };
            let event = EventIdentity {
                id: "7",
                scope,
                key_hash: Some(key),
                is_from_queue,
            };
            let found =
                longer_name_if_needed(&event, false, &HashMap::from([(name.into(), stored)]));
            assert_eq!(found.as_deref(), expected, "{event:?} after {first:?}");
        }
    }
}
