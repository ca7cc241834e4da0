//! Long messages are held, cut or discarded, and the read buffer stays bounded.

use tokio::io::AsyncWriteExt;

use super::*;
use crate::{
    core::wal::pgoutput::{Change, message::ServerMessage},
    postgres::replication::truncate::BEGINNING,
};

const LONG: usize = 1 << 20;

fn message(tag: u8, body: &[&[u8]]) -> Vec<u8> {
    let body = body.concat();
    [&[tag][..], &(4 + body.len() as u32).to_be_bytes(), &body].concat()
}

fn data(change: &[&[u8]]) -> Vec<u8> {
    let head = [&b"w"[..], &7_u64.to_be_bytes(), &[0; 16]].concat();
    message(b'd', &[&head, &change.concat()])
}

/// Returns a logical message with long content.
fn logical(transactional: bool, prefix: &[u8]) -> Vec<u8> {
    let content = vec![b'x'; LONG];
    let length = (LONG as u32).to_be_bytes();
    data(&[
        b"M",
        &[transactional.into()],
        &[0, 0, 0, 0, 0, 0, 0, 9],
        prefix,
        b"\0",
        &length,
        &content,
    ])
}

/// Returns the first `count` messages in `bytes`, and the largest capacity that the read buffer had.
async fn read(bytes: Vec<u8>, count: usize, longest_message: usize) -> (Vec<Bytes>, usize) {
    let (ours, mut servers) = tokio::io::duplex(64 << 10);
    let server = tokio::spawn(async move { servers.write_all(&bytes).await.map(|()| servers) });
    let mut framed = Framed::new(ours);
    framed.begin_stream(longest_message);
    framed.set_wanted(2, false);
    let (mut messages, mut most) = (Vec::new(), 0);
    while messages.len() < count {
        let next = poll_fn(|cx| {
            let next = framed.poll_message(cx);
            most = most.max(framed.incoming.capacity());
            next
        });
        messages.push(next.await.unwrap().1);
    }
    assert!(server.await.unwrap().is_ok());
    (messages, most)
}

#[tokio::test]
async fn the_content_of_a_long_message_that_nobody_reads_is_dropped_as_it_comes() {
    let long_prefix = vec![b'p'; LONG];
    let all = [
        (true, &b"nobody"[..], &b""[..]),
        (false, b"nobody", b""),
        (true, b"\xff", b""),
        (true, &long_prefix, b""),
        // No outbox takes messages here, and none outside of a transaction is ever an event.
        (true, b"walpost", b"walpost"),
        (false, b"walpost", b"walpost"),
        (true, b"walpost.command", b"walpost.command"),
    ];
    let mut bytes: Vec<u8> = all
        .iter()
        .flat_map(|(t, prefix, _)| logical(*t, prefix))
        .collect();
    bytes.extend(message(b'd', &[b"k", &[0; 17]]));
    let (messages, most) = read(bytes, all.len() + 1, 0).await;
    assert!(most <= 2 * READ_SIZE, "{most}");
    for (message, (is_transactional, _, prefix)) in messages.iter().zip(all) {
        let Ok(ServerMessage::XLogData {
            data, wal_start, ..
        }) = ServerMessage::parse(message)
        else {
            panic!("{message:?}")
        };
        assert_eq!(wal_start.bytes(), 7);
        match Change::parse(data) {
            Ok(Change::Message {
                transactional,
                prefix: found,
                content: b"",
                lsn,
                ..
            }) => {
                assert_eq!(
                    (transactional, found, lsn.bytes()),
                    (is_transactional, prefix, 9)
                );
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(matches!(
        ServerMessage::parse(&messages[all.len()]),
        Ok(ServerMessage::Keepalive { .. })
    ));
}

#[tokio::test]
async fn a_long_row_of_a_table_that_nobody_reads_counts_and_is_not_held() {
    let length = (LONG as u32).to_be_bytes();
    let row = data(&[b"I\0\0\0\x02N\0\x01t", &length, &vec![b'x'; LONG]]);
    let keepalive = message(b'd', &[b"k", &[0; 17]]);
    let (messages, most) = read([&row[..], &row, &keepalive].concat(), 3, usize::MAX).await;
    assert!(most <= 2 * READ_SIZE, "{most}");
    for message in &messages[..2] {
        let Ok(ServerMessage::XLogData { data, .. }) = ServerMessage::parse(message) else {
            panic!("{message:?}")
        };
        let change = Change::parse(data).unwrap();
        assert!(matches!(
            change,
            Change::Message {
                transactional: true,
                prefix: b"",
                ..
            }
        ));
    }
}

#[tokio::test]
async fn a_long_message_that_is_needed_is_held_once_and_its_memory_goes_with_it() {
    let ours = logical(true, b"walpost");
    let whole = ours.len();
    let length = (LONG as u32).to_be_bytes();
    let row = data(&[b"I\0\0\0\x01N\0\x01t", &length, &vec![b'x'; LONG]]);
    let rest = message(b'd', &[&[b'k'; 100]]);
    let (messages, most) = read([ours, row, rest].concat(), 3, whole).await;
    assert!(messages[0].len() > LONG && messages[1].len() > LONG && messages[2].len() == 100);
    assert!(most <= whole + READ_SIZE, "{most}");
}

#[tokio::test]
async fn a_message_that_is_too_long_for_any_record_is_cut_to_its_beginning() {
    let ours = logical(true, b"walpost");
    let keepalive = message(b'd', &[b"k", &[0; 17]]);
    let longest = ours.len() - 1;
    let (messages, most) = read([ours, keepalive].concat(), 2, longest).await;
    assert!(most <= 2 * READ_SIZE, "{most}");
    let Ok(ServerMessage::XLogData { data, .. }) = ServerMessage::parse(&messages[0]) else {
        panic!("{messages:?}")
    };
    let Ok(Change::Message {
        transactional: true,
        prefix: b"walpost",
        content,
        length: LONG,
        ..
    }) = Change::parse(data)
    else {
        panic!("{data:?}")
    };
    assert!((100 << 10..BEGINNING).contains(&content.len()));
    assert_eq!(messages[1].len(), 18);
}

#[tokio::test]
async fn a_long_update_arrives_as_something_that_does_not_count() {
    let length = (LONG as u32).to_be_bytes();
    let update = data(&[b"U\0\0\0\x01N\0\x01t", &length, &vec![b'x'; LONG]]);
    let keepalive = message(b'd', &[b"k", &[0; 17]]);
    let (messages, most) = read([update, keepalive].concat(), 2, usize::MAX).await;
    assert!(most <= 2 * READ_SIZE, "{most}");
    let Ok(ServerMessage::XLogData { data, .. }) = ServerMessage::parse(&messages[0]) else {
        panic!("{messages:?}")
    };
    let Ok(Change::Message { transactional, .. }) = Change::parse(data) else {
        panic!("{data:?}")
    };
    assert!(!transactional);
}

#[tokio::test]
async fn before_the_stream_no_length_is_taken_on_trust() {
    for announced in [&b"R\x7f\xff\xff\xf0"[..], b"E\0\0\x75\x31", b"HTTP/1.1 400"] {
        let (ours, mut servers) = tokio::io::duplex(100);
        servers.write_all(announced).await.unwrap();
        let mut framed = Framed::new(ours);
        let error = framed.send_and_receive().await.unwrap_err().to_string();
        assert!(error.contains("not PostgreSQL"), "{error}");
        assert!(framed.incoming.capacity() <= READ_SIZE);
    }
}
