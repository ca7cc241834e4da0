//! Which changes are events, and their ordinals. The tests of the decoder's callers build their changes here too.

use super::*;
use crate::core::record::tests::mapping;

pub const OUTBOX: u32 = 1;
pub const OTHER: u32 = 2;

/// Returns a decoder for table `outbox` with these further keys. Its slot's quiet key is `key`.
pub fn decoder(keys: &str) -> Decoder {
    Decoder::new(vec![outbox(keys)], Some(quiet_key()))
}

pub fn outbox(keys: &str) -> Arc<Mapping> {
    mapping(&format!(
        "table = \"public.outbox\"\ntopic = \"t\"\nkey = \"\"\n{keys}"
    ))
}

pub fn quiet_key() -> quiet::Key {
    serde_json::from_str("\"key\"").unwrap()
}

pub fn begin(commit_lsn: u64) -> Vec<u8> {
    [&b"B"[..], &commit_lsn.to_be_bytes(), &[0; 12]].concat()
}

pub fn commit(end_lsn: u64) -> Vec<u8> {
    [&b"C"[..], &[0; 9], &end_lsn.to_be_bytes(), &[0; 8]].concat()
}

/// Describes a table whose only column is `payload`, of type `text`.
pub fn relation(oid: u32) -> Vec<u8> {
    let name = if oid == OUTBOX { "outbox" } else { "other" };
    let columns = b"\0d\0\x01\0payload\0\0\0\0\x19\xff\xff\xff\xff";
    let oid = oid.to_be_bytes();
    [&b"R"[..], &oid, b"public\0", name.as_bytes(), columns].concat()
}

pub fn insert(oid: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    let oid = oid.to_be_bytes();
    [&b"I"[..], &oid, b"N\0\x01t", &length, payload].concat()
}

pub fn message(prefix: &str, content: &str) -> Vec<u8> {
    let length = (content.len() as u32).to_be_bytes();
    let prefix = prefix.as_bytes();
    let content = content.as_bytes();
    [&b"M\x01"[..], &[0; 8], prefix, b"\0", &length, content].concat()
}

/// Decodes the changes, and describes each commit and each change that has taken an ordinal.
fn decode_all(decoder: &mut Decoder, changes: &[Vec<u8>]) -> Vec<String> {
    let describe = |change: &Vec<u8>| match decoder.decode_change(change).unwrap() {
        Decoded::Event(event) => Some(format!("{} event", event.position.ordinal)),
        Decoded::NoEvent { position, reason } => {
            let reason = match reason {
                NoEvent::Quiet | NoEvent::QuietRow { .. } => "quiet",
                NoEvent::OtherTable { .. } => "other table",
                NoEvent::UndescribedTable { .. } => "undescribed",
                NoEvent::UntakenEmit { .. } => "untaken",
                NoEvent::OperatorAction { .. } => "action",
                NoEvent::OtherMessage => "other message",
            };
            Some(format!("{} {reason}", position.ordinal))
        }
        Decoded::Commit { quiet_events, .. } => Some(format!("commit, {quiet_events} quiet")),
        _ => None,
    };
    changes.iter().filter_map(describe).collect()
}

#[test]
fn every_insert_and_transactional_message_takes_an_ordinal() {
    let mut not_transactional = message("shop", "{}");
    not_transactional[1] = 0;
    let changes = [
        begin(10),
        relation(OUTBOX),
        relation(OTHER),
        insert(OTHER, b""),
        insert(3, b""),
        message("walpost", ""),
        message("walpost.command", ""),
        message("another", ""),
        not_transactional,
        message("shop", "{}"),
        insert(OUTBOX, b""),
        commit(20),
        begin(30),
        insert(OUTBOX, b""),
    ];
    let expected = [
        "1 other table",
        "2 undescribed",
        "3 untaken",
        "4 action",
        "5 other message",
        "6 event",
        "7 event",
        "commit, 0 quiet",
        "1 event",
    ];
    let mut decoder = decoder("message_prefixes = [\"shop\"]");
    assert_eq!(decode_all(&mut decoder, &changes), expected);
}

#[test]
fn quiet_leaves_out_the_rest_of_its_transaction_and_counts_only_events() {
    let changes = [
        begin(10),
        relation(OUTBOX),
        relation(OTHER),
        insert(OUTBOX, b""),
        message("walpost.quiet", "key"),
        insert(OUTBOX, b""),
        insert(OTHER, b""),
        message("shop", "{}"),
        message("walpost.command", ""),
        commit(20),
        begin(30),
        insert(OUTBOX, b""),
    ];
    let expected = [
        "1 event",
        "2 other message",
        "3 quiet",
        "4 quiet",
        "5 quiet",
        "6 action",
        "commit, 2 quiet",
        "1 event",
    ];
    let mut decoder = decoder("message_prefixes = [\"*\"]");
    assert_eq!(decode_all(&mut decoder, &changes), expected);
}

#[test]
fn an_event_that_is_put_back_keeps_its_ordinal() {
    let mut decoder = decoder("");
    let row = insert(OUTBOX, b"");
    decode_all(&mut decoder, &[begin(10), relation(OUTBOX), row.clone()]);
    decoder.put_back_event();
    let decoded = decode_all(&mut decoder, &[row.clone(), row]);
    assert_eq!(decoded, ["1 event", "2 event"]);
}

#[test]
fn a_new_stream_begins_outside_of_a_transaction() {
    let mut decoder = decoder("");
    decode_all(&mut decoder, &[begin(10), relation(OUTBOX)]);
    decoder.restart(Vec::new(), Types::default(), None);
    let row = insert(OUTBOX, b"");
    let decoded = decoder.decode_change(&row);
    assert!(matches!(decoded, Err(DecodeError::NoTransaction)));
}
