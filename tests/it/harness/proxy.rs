//! A TCP proxy to stand between the publisher and a server, and to make trouble.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, Once,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

mod kafka_requests;
mod trap;

use kafka_requests::KafkaRequests;
use socket2::SockRef;
use trap::{Then, Trap};

pub use trap::Side;

use super::until;

/// Forwards its port to the target, in whole or with a fault.
pub struct Proxy {
    pub port: u16,
    shared: Arc<Shared>,
}

struct Shared {
    target: Mutex<SocketAddr>,
    /// Bytes per second in each direction; 0 for no limit.
    rate: AtomicU64,
    /// Milliseconds that everything is late.
    delay: AtomicU64,
    /// The least delay, also after `forward`.
    distance: AtomicU64,
    /// New connections vanish as behind a firewall.
    swallowing: AtomicBool,
    /// Set to stop the thread that accepts, which polls it.
    closed: AtomicBool,
    /// The port is closed: connections are refused.
    refusing: AtomicBool,
    pairs: Mutex<Vec<Arc<Pair>>>,
    trap: Trap,
    /// The trap silences one connection, not all.
    alone: AtomicBool,
    round_trips: AtomicU64,
    answered_bytes: AtomicU64,
    /// `None` unless they are counted.
    kafka_requests: Mutex<Option<KafkaRequests>>,
    /// Beyond so many open connections, a new one is closed.
    room: AtomicU64,
}

/// A client's connection and ours to the target.
struct Pair {
    fate: AtomicU8,
    /// Completes with `CLOSED` or `RESET`. A torture has hundreds of idle pairs, so none polls its fate.
    ended: Once,
    /// The trap looks at the server's answer.
    awaited: AtomicBool,
    /// The server has sent the last bytes.
    is_answered: AtomicBool,
}

const ALIVE: u8 = 0;
/// Nothing passes any more, not even the end.
const SWALLOWED: u8 = 1;
/// To be closed, with the end passed on.
const CLOSED: u8 = 2;
/// To be closed with a reset.
const RESET: u8 = 3;

/// How soon a change of mind reaches the thread that accepts.
const TICK: Duration = Duration::from_millis(20);

impl Proxy {
    pub fn new(target: SocketAddr) -> Proxy {
        Proxy::listening(super::free_port(), target)
    }

    pub fn listening(port: u16, target: SocketAddr) -> Proxy {
        let shared = Arc::new(Shared {
            target: Mutex::new(target),
            rate: AtomicU64::new(0),
            delay: AtomicU64::new(0),
            distance: AtomicU64::new(0),
            swallowing: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            refusing: AtomicBool::new(false),
            pairs: Mutex::default(),
            trap: Trap::default(),
            alone: AtomicBool::new(false),
            round_trips: AtomicU64::new(0),
            answered_bytes: AtomicU64::new(0),
            kafka_requests: Mutex::default(),
            room: AtomicU64::new(u64::MAX),
        });
        // A process that is being started has our sockets for a moment, those that asked whether the port
        // is free among them.
        let listener = until(format_args!("a proxy listens on {port}"), 60, || {
            TcpListener::bind(("127.0.0.1", port)).ok()
        });
        let for_thread = shared.clone();
        thread::spawn(move || for_thread.accept(port, listener));
        Proxy { port, shared }
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Good again, for new connections; those that were swallowed stay so.
    pub fn forward(&self) {
        self.shared.swallowing.store(false, Relaxed);
        self.shared.rate.store(0, Relaxed);
        self.shared.delay.store(0, Relaxed);
        self.shared.refusing.store(false, Relaxed);
        self.shared.room.store(u64::MAX, Relaxed);
    }

    /// Closes new connections while so many are open, as a broker with `max.connections.per.ip` does.
    pub fn limit_connections(&self, most: u64) {
        self.shared.room.store(most, Relaxed);
    }

    /// Starts counting from zero. Connections from before the first call are left out.
    pub fn count_kafka_requests(&self) {
        *self.shared.kafka_requests() = Some(KafkaRequests::default());
    }

    pub fn stop_counting(&self) {
        *self.shared.kafka_requests() = None;
    }

    pub fn kafka_requests(&self) -> KafkaRequests {
        self.shared.kafka_requests().expect("they are counted")
    }

    /// At most so many bytes a second in each direction, for each connection.
    pub fn throttle(&self, bytes_per_second: u64) {
        self.shared.rate.store(bytes_per_second, Relaxed);
    }

    /// Everything comes so much later, both ways, in whole reads of up to 64 KiB; a very long delay
    /// is a stall that `forward` ends.
    pub fn delay(&self, milliseconds: u64) {
        self.shared.delay.store(milliseconds, Relaxed);
    }

    /// The same for good.
    pub fn keep_distance(&self, milliseconds: u64) {
        self.shared.distance.store(milliseconds, Relaxed);
    }

    /// New connections go there, as when a name leads elsewhere; the old ones are reset.
    pub fn lead_to(&self, target: SocketAddr) {
        *self.shared.target.lock().expect("no panic under this lock") = target;
        self.end_all(RESET);
    }

    /// Everything vanishes without a word, on old connections and on new ones.
    pub fn swallow(&self) {
        self.shared.swallowing.store(true, Relaxed);
        self.end_all(SWALLOWED);
    }

    /// A reset for all connections; new ones are welcome. Those that were swallowed stay so.
    pub fn reset(&self) {
        self.end_all(RESET);
    }

    /// From the place on where a client sends these words, nothing passes on any connection; new
    /// ones are welcome.
    pub fn trap(&self, words: &str, side: Side) {
        self.shared.alone.store(false, Relaxed);
        self.shared.trap.set(words, side);
    }

    /// The same for the connection that sends them alone.
    pub fn trap_one(&self, words: &str, side: Side) {
        self.shared.alone.store(true, Relaxed);
        self.shared.trap.set(words, side);
    }

    /// Returns how often a client has sent something after an answer.
    pub fn round_trips(&self) -> u64 {
        self.shared.round_trips.load(Relaxed)
    }

    /// Returns the bytes that the target has sent.
    pub fn answered_bytes(&self) -> u64 {
        self.shared.answered_bytes.load(Relaxed)
    }

    pub fn is_sprung(&self) -> bool {
        self.shared.trap.is_sprung()
    }

    /// Every statement that clients of PostgreSQL sent since the first trap.
    pub fn statements(&self) -> Vec<String> {
        self.shared.trap.seen()
    }

    /// Swallowed connections are reset: both sides hear of it now, if they have not given up.
    pub fn reset_swallowed(&self) {
        self.shared.change_all(SWALLOWED, RESET);
    }

    /// The port closes, and all connections are reset.
    pub fn refuse(&self) {
        self.shared.refusing.store(true, Relaxed);
        self.end_all(RESET);
    }

    fn end_all(&self, fate: u8) {
        // One that ends already keeps its end.
        self.shared.change_all(ALIVE, fate);
    }
}

impl Shared {
    fn kafka_requests(&self) -> MutexGuard<'_, Option<KafkaRequests>> {
        self.kafka_requests
            .lock()
            .expect("no panic under this lock")
    }

    fn is_full(&self) -> bool {
        let pairs = self.pairs.lock().expect("no panic under this lock");
        let open = pairs.iter().filter(|pair| pair.fate.load(Relaxed) == ALIVE);
        open.count() as u64 >= self.room.load(Relaxed)
    }

    fn change_all(&self, from: u8, to: u8) {
        for pair in self.pairs.lock().expect("no panic under this lock").iter() {
            pair.change(from, to);
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.closed.store(true, Relaxed);
        self.shared.change_all(ALIVE, CLOSED);
        self.shared.change_all(SWALLOWED, CLOSED);
    }
}

impl Shared {
    fn accept(self: Arc<Self>, port: u16, listener: TcpListener) {
        let mut listener = Some(listener);
        while !self.closed.load(Relaxed) {
            if self.refusing.load(Relaxed) {
                listener = None;
            } else if listener.is_none() {
                listener = TcpListener::bind(("127.0.0.1", port)).ok();
            }
            let Some(open) = &listener else {
                thread::sleep(TICK);
                continue;
            };
            // It bounds `accept`, too.
            let bounded = SockRef::from(open).set_read_timeout(Some(TICK));
            bounded.expect("a timeout");
            match open.accept() {
                // Closed by dropping it: the port was to be shut a moment ago.
                Ok(_) if self.refusing.load(Relaxed) => {}
                Ok((client, _)) => self.clone().pair(client),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(_) => thread::sleep(TICK),
            }
        }
    }

    fn pair(self: Arc<Self>, client: TcpStream) {
        if let Some(requests) = &mut *self.kafka_requests() {
            requests.connections += 1;
        }
        if self.is_full() {
            return;
        }
        let fate = if self.swallowing.load(Relaxed) {
            SWALLOWED
        } else {
            ALIVE
        };
        let pair = Arc::new(Pair {
            fate: AtomicU8::new(fate),
            ended: Once::new(),
            awaited: AtomicBool::new(false),
            is_answered: AtomicBool::new(false),
        });
        self.pairs
            .lock()
            .expect("no panic under this lock")
            .push(pair.clone());
        thread::spawn(move || {
            let server = if fate == ALIVE {
                TcpStream::connect(*self.target.lock().expect("no panic under this lock")).ok()
            } else {
                None
            };
            match server {
                Some(server) => self.run(&pair, client, server),
                // Dropping the client tells it that the target refuses.
                None if fate == ALIVE => {}
                // A swallowed client stays open until the end.
                None => pair.ended.wait(),
            }
            self.pairs
                .lock()
                .expect("no panic under this lock")
                .retain(|other| !Arc::ptr_eq(other, &pair));
        });
    }

    fn run(&self, pair: &Pair, client: TcpStream, server: TcpStream) {
        for stream in [&client, &server] {
            stream.set_nonblocking(false).expect("a socket that blocks");
            stream.set_read_timeout(None).expect("no timeout");
            stream.set_nodelay(true).expect("no delay");
        }
        thread::scope(|threads| {
            threads.spawn(|| self.pump(pair, &client, &server, Way::Up));
            threads.spawn(|| self.pump(pair, &server, &client, Way::Down));
            pair.ended.wait();
            // Bytes that are on their way get read first. Unread ones would turn the end into a reset.
            thread::sleep(TICK / 2);
            for stream in [&client, &server] {
                // This ends a blocked read, and sends nothing to the peer.
                let _ = stream.shutdown(Shutdown::Read);
            }
        });
        if pair.fate.load(Relaxed) == RESET {
            for stream in [&client, &server] {
                let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
            }
        }
    }

    fn pump(&self, pair: &Pair, from: &TcpStream, to: &TcpStream, way: Way) {
        let mut buffer = vec![0; 65_536];
        let mut free_at = Instant::now();
        let is_counted = matches!(way, Way::Up) && self.kafka_requests().is_some();
        let mut uncounted = Vec::new();
        while pair.fate.load(Relaxed) == ALIVE {
            // The wait for bytes comes first, because fate and rate may change during it.
            let _ = from.peek(&mut [0]);
            if pair.fate.load(Relaxed) == SWALLOWED {
                return;
            }
            let rate = self.rate.load(Relaxed);
            // A twentieth of a second's worth at a time keeps the flow even.
            let most = if rate > 0 {
                usize::try_from(rate / 20)
                    .unwrap_or(usize::MAX)
                    .clamp(1, buffer.len())
            } else {
                buffer.len()
            };
            let count = (&*from).read(&mut buffer[..most]).unwrap_or(0);
            self.be_late(pair);
            if count > 0 {
                self.spring(pair, way, &buffer[..count]);
                if is_counted && let Some(requests) = &mut *self.kafka_requests() {
                    uncounted.extend_from_slice(&buffer[..count]);
                    requests.count(&mut uncounted);
                }
                let is_answer = matches!(way, Way::Down);
                if is_answer {
                    self.answered_bytes.fetch_add(count as u64, Relaxed);
                }
                if pair.is_answered.swap(is_answer, Relaxed) && !is_answer {
                    self.round_trips.fetch_add(1, Relaxed);
                }
            }
            // What came after the fault does not pass any more.
            if pair.fate.load(Relaxed) != ALIVE {
                return;
            }
            if rate > 0 {
                free_at = free_at.max(Instant::now())
                    + Duration::from_secs_f64(count as f64 / rate as f64);
                thread::sleep(free_at.saturating_duration_since(Instant::now()));
            }
            if count == 0 || (&*to).write_all(&buffer[..count]).is_err() {
                pair.change(ALIVE, CLOSED);
                return;
            }
        }
    }
}

/// From client to server, or back.
#[derive(Clone, Copy)]
enum Way {
    Up,
    Down,
}

impl Shared {
    /// Looks at a piece for the trap's sake.
    fn spring(&self, pair: &Pair, way: Way, piece: &[u8]) {
        let then = match way {
            Way::Up => self.trap.sent(piece),
            Way::Down if pair.awaited.load(Relaxed) => self.trap.answered(piece),
            Way::Down => return,
        };
        match then {
            Then::Forward => {}
            Then::Await => pair.awaited.store(true, Relaxed),
            Then::Stop if self.alone.load(Relaxed) => pair.change(ALIVE, SWALLOWED),
            Then::Stop => self.change_all(ALIVE, SWALLOWED),
        }
    }

    /// Waits for as long as everything is late; the end of the delay ends it at once.
    fn be_late(&self, pair: &Pair) {
        let began = Instant::now();
        let delay = || self.delay.load(Relaxed).max(self.distance.load(Relaxed));
        let is_early = || began.elapsed() < Duration::from_millis(delay());
        while is_early() && pair.fate.load(Relaxed) == ALIVE {
            thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Pair {
    fn change(&self, from: u8, to: u8) {
        let changed = self.fate.compare_exchange(from, to, Relaxed, Relaxed);
        if changed.is_ok() && to != SWALLOWED {
            self.ended.call_once(|| {});
        }
    }
}
