//! A load balancer between a publisher's wire and the nodes, which stamps each message with a header.
//!
//! RabbitMQ tells a consumer neither who sent a message nor when. The verdict needs both.

use std::{
    io::{self, BufReader, BufWriter, Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    thread,
};

use crate::harness::records::Record;

const HEADER: &str = "torture_stamp";

/// Tells one sending of a message from all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Stamp {
    /// The publisher's number.
    pub wire: usize,
    /// Counts the wire's connections.
    connection: usize,
    /// When the message was passed on, in µs since 1970. It rises on a connection.
    pub at: i64,
}

impl Stamp {
    pub fn of(record: &Record) -> Stamp {
        let mut numbers = record.header(HEADER).expect("a stamp").split(' ');
        let mut next = || -> i64 {
            numbers
                .next()
                .and_then(|n| n.parse().ok())
                .expect("a stamp")
        };
        Stamp {
            wire: next() as usize,
            connection: next() as usize,
            at: next(),
        }
    }

    /// Whether `earlier`, which is before this message in their queue, was sent after it on another connection.
    pub fn is_overtaken_by(&self, earlier: &Stamp) -> bool {
        match self.wire == earlier.wire {
            true => self.connection < earlier.connection,
            false => self.at < earlier.at,
        }
    }
}

pub struct Relay {
    pub address: SocketAddr,
    messages: Arc<AtomicI64>,
}

impl Relay {
    /// Its threads end with the process.
    pub fn new(wire: usize, nodes: Vec<SocketAddr>) -> Relay {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        let relay = Relay {
            address: listener.local_addr().expect("an address"),
            messages: Arc::default(),
        };
        let messages = relay.messages.clone();
        thread::spawn(move || {
            for (connection, client) in listener.incoming().flatten().enumerate() {
                let turn = nodes.iter().cycle().skip(wire + connection);
                let mut turn = turn.take(nodes.len());
                if let Some(node) = turn.find_map(|node| TcpStream::connect(node).ok()) {
                    let stamp = Stamp {
                        wire,
                        connection,
                        at: 0,
                    };
                    let messages = messages.clone();
                    thread::spawn(move || join(&client, &node, stamp, &messages));
                }
            }
        });
        relay
    }

    /// Of the messages that have passed.
    pub fn count(&self) -> i64 {
        self.messages.load(Relaxed)
    }
}

/// What the client has sent still reaches the node when the client is gone, as it may in a network.
fn join(client: &TcpStream, node: &TcpStream, stamp: Stamp, messages: &AtomicI64) {
    let _ = (client.set_nodelay(true), node.set_nodelay(true));
    thread::scope(|threads| {
        threads.spawn(|| {
            let _ = io::copy(&mut { node }, &mut { client });
            let _ = client.shutdown(Shutdown::Both);
        });
        let _ = pass_frames(client, node, stamp, messages);
        let _ = node.shutdown(Shutdown::Write);
    });
}

/// A frame is its type, channel and size, then so many bytes and one more.
/// <https://www.rabbitmq.com/resources/specs/amqp0-9-1.pdf>, 4.2.3
fn pass_frames(
    client: &TcpStream,
    mut node: &TcpStream,
    mut stamp: Stamp,
    messages: &AtomicI64,
) -> io::Result<()> {
    const CONTENT_HEADER: u8 = 2;
    let mut client = BufReader::with_capacity(1 << 16, client);
    let mut protocol = [0; 8];
    client.read_exact(&mut protocol)?;
    node.write_all(&protocol)?;
    // A write for each frame would wake the node three times for a message.
    let mut node = BufWriter::with_capacity(1 << 16, node);
    loop {
        let mut read = |bytes: &mut [u8]| {
            if client.buffer().len() < bytes.len() {
                node.flush()?;
            }
            client.read_exact(bytes)
        };
        let mut start = [0; 7];
        read(&mut start)?;
        let mut frame = vec![0; 7 + size_at(&start, 3) + 1];
        frame[..7].copy_from_slice(&start);
        read(&mut frame[7..])?;
        if frame[0] == CONTENT_HEADER {
            stamp.at = jiff::Timestamp::now().as_microsecond().max(stamp.at + 1);
            add_stamp(&mut frame, stamp);
            messages.fetch_add(1, Relaxed);
        }
        node.write_all(&frame)?;
    }
}

/// Class, weight and the body's size are followed by flags that say which properties there are. Before the table of
/// headers come content type and encoding, each with one byte of length.
fn add_stamp(frame: &mut Vec<u8>, stamp: Stamp) {
    const FLAGS: usize = 7 + 12;
    let mut table = FLAGS + 2;
    for flag in [0x80, 0x40] {
        if frame[FLAGS] & flag != 0 {
            table += 1 + usize::from(frame[table]);
        }
    }
    assert!(frame[FLAGS] & 0x20 != 0, "a message without headers");
    let text = format!("{} {} {}", stamp.wire, stamp.connection, stamp.at);
    let size = (text.len() as u32).to_be_bytes();
    let name = [&[HEADER.len() as u8][..], HEADER.as_bytes()].concat();
    let entry = [&name[..], b"S", &size, text.as_bytes()].concat();
    for at in [3, table] {
        let size = (size_at(frame, at) + entry.len()) as u32;
        frame[at..at + 4].copy_from_slice(&size.to_be_bytes());
    }
    frame.splice(table + 4..table + 4, entry);
}

fn size_at(frame: &[u8], at: usize) -> usize {
    u32::from_be_bytes(frame[at..at + 4].try_into().expect("4 bytes")) as usize
}
