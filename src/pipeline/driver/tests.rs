//! The loop between a scripted PostgreSQL and a mock broker.

mod broker;

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncWriteExt, DuplexStream};

use self::broker::{Broker, TestIo};
use super::*;
use crate::{
    base::error::Exit,
    config::Outbox,
    core::{
        OwnedSlot, SlotNews,
        dispatch::tests::tuple,
        record::{catalogue::CatalogueTable, column_types::Types, mapping::Role},
    },
    observe::status::PublisherPart,
    os::env::{Env, Secret},
    postgres::{
        client::conninfo::ConnInfo,
        replication::stream::Stream,
        slot::{
            facts::{SlotFacts, tests::facts},
            monitor::scripted,
        },
    },
};

const TOPIC: &str = "order";
const SICK: &str = "sick";

/// The table's OID.
const TABLE: u32 = 16_387;

pub fn config(change: impl FnOnce(&mut Config)) -> Config {
    let outbox = "table = \"s.t\"\ntopic = \"{aggregate_type}\"\non_poison = \"stop\"";
    let mut config = Config::default();
    config
        .outbox
        .push(toml::from_str::<Outbox>(outbox).unwrap());
    // Nothing listens there.
    config.postgres.url = Some(Secret::new("postgres://nobody@127.0.0.1:1/none"));
    Broker::configure_none(&mut config);
    change(&mut config);
    config
}

fn driver(config: Config) -> (Driver<TestIo>, Arc<State>) {
    driver_with_metrics(config, Arc::default())
}

fn driver_with_metrics(config: Config, metrics: Arc<Metrics>) -> (Driver<TestIo>, Arc<State>) {
    let info = ConnInfo::resolve(&config.postgres, &Env::default()).unwrap();
    let mappings = crate::config::mappings(&config).unwrap();
    let (state, writer) = (
        Arc::new(State::default()),
        DeadLetterWriter::of(&config, &info),
    );
    let driver = Driver::new(Arc::new(config), state.clone(), metrics, mappings, writer);
    (driver.unwrap(), state)
}

/// Returns a driver that reaches no broker and finds every topic missing.
pub fn without_topics(config: Config, writer: DeadLetterWriter) -> Driver<impl SinkIo> {
    let (mut driver, _) = driver(config);
    driver.io.assume_topics_exist(false);
    driver.writer = writer;
    driver
}

/// Returns an engine that has had no stream.
pub fn idle_engine() -> Engine<impl Sink> {
    driver(config(|_| {})).0.engine
}

/// Of the connection that `facts` tell of.
fn start(epoch: i64) -> Start {
    start_after(epoch, Duration::ZERO)
}

/// The process was paused for this long since the last check.
fn start_after(epoch: i64, pause: Duration) -> Start {
    let slot = OwnedSlot {
        confirmed: Lsn::new(1),
        tables: vec![CatalogueTable {
            oid: TABLE,
            ..CatalogueTable::default()
        }],
        types: Types::default(),
        epoch,
        dead_letters: None,
        reserved: Lsn::new(u64::MAX),
        server: facts().server.identity(),
        verified_at: Instant::now() - pause,
        publication_checked_to: facts().server.wal_lsn.unwrap(),
        pid: 7,
        wal_sender_timeout: None,
        delivered: None,
    };
    Start::Stream {
        slot,
        quiet_key: None,
    }
}

/// The slot stands where it was told to.
fn good() -> SlotFacts {
    let mut facts = facts();
    facts.slot.as_mut().unwrap().confirmed_flush_lsn = Some(Lsn::new(u64::MAX));
    facts
}

/// What the server writes.
#[derive(Default)]
struct Script(BytesMut);

impl Script {
    fn message(mut self, tag: u8, body: &[u8]) -> Self {
        self.0.put_u8(tag);
        self.0.put_u32(4 + body.len() as u32);
        self.0.put_slice(body);
        self
    }

    fn change(self, change: &[u8]) -> Self {
        let head = [b"w", &[0; 24][..], change].concat();
        self.message(b'd', &head)
    }

    /// A transaction whose commit record is at `lsn`, and the table.
    fn begin(self, lsn: u64) -> Self {
        let eight = lsn.to_be_bytes();
        let mut table = [b"R", &TABLE.to_be_bytes()[..], b"s\0t\0d"].concat();
        table.put_u16(Role::ALL.len() as u16);
        for role in Role::ALL {
            table.put_u8(0);
            table.put_slice(role.name().as_bytes());
            table.put_slice(b"\0\0\0\0\x19\xff\xff\xff\xff");
        }
        self.change(&[b"B", &eight[..], &[0; 12]].concat())
            .change(&table)
    }

    fn rows(mut self, topic: &str, count: usize) -> Self {
        for _ in 0..count {
            let tuple = tuple(topic, Some("k"), "{}");
            self = self.change(&[b"I", &TABLE.to_be_bytes()[..], b"N", &tuple].concat());
        }
        self
    }

    fn commit(self, lsn: u64) -> Self {
        let (at, end) = (lsn.to_be_bytes(), (lsn + 8).to_be_bytes());
        self.change(&[b"C\0", &at[..], &end, &[0; 8]].concat())
    }

    /// All before `end` was sent.
    fn keepalive(self, end: u64) -> Self {
        self.message(b'd', &[b"k", &end.to_be_bytes()[..], &[0; 9]].concat())
    }

    /// A row that has no form in the client's encoding.
    fn fails(self) -> Self {
        self.message(b'E', b"SERROR\0VERROR\0C22P05\0Mno equivalent\0\0")
    }

    /// The stream, and the server's end of it.
    async fn write(self) -> (Stream<DuplexStream>, DuplexStream) {
        let (ours, mut servers) = tokio::io::duplex(1 << 20);
        servers.write_all(&self.0).await.unwrap();
        (Stream::on(ours), servers)
    }
}

fn in_flight(state: &State) -> usize {
    let state = state.lock();
    state
        .stream
        .as_ref()
        .map_or(0, |stream| stream.in_flight_rows)
}

/// Ends once this many rows were settled since the driver was made.
async fn settled(state: &State, rows: u64) {
    while state.lock().settled_rows < rows {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn silence_ends_the_stream_only_once_the_walsender_is_not_at_work() {
    let (mut driver, _) = driver(config(|config| {
        config.postgres.status_interval = TICK;
        // A busy machine can leave seconds between two checks.
        config.postgres.receive_timeout = 80 * TICK;
    }));
    // More checks than fit into the timeout.
    let checks = Arc::new(AtomicU32::new(0));
    let counted = checks.clone();
    let mut monitor = scripted::monitor(move || {
        let mut facts = good();
        let is_at_work = counted.fetch_add(1, Ordering::Relaxed) < 100;
        facts.holder.as_mut().unwrap().at_work = is_at_work;
        facts
    });
    let (mut stream, _server) = Script::default().write().await;
    let ended = driver
        .run(&mut stream, start(0), &mut monitor, &Shutdown::default())
        .await;
    let text = ended.unwrap_err().to_string();
    assert!(text.contains("receive_timeout"), "{text}");
    assert!(checks.load(Ordering::Relaxed) > 100, "ended while at work");
}

#[tokio::test]
async fn rows_before_one_that_cannot_be_decoded_are_sent_once() {
    let broker = Broker::with_topics(&[TOPIC]);
    let (mut driver, state) = driver(config(|config| broker.configure(config)));
    let shutdown = Shutdown::default();
    let monitor = |epoch| {
        scripted::monitor(move || {
            let mut facts = good();
            facts.state = crate::postgres::slot::facts::tests::state_with(
                serde_json::json!({"epoch": epoch}),
            );
            facts
        })
    };
    // Another publisher had the slot in the fourth epoch.
    for (epoch, sent) in [(1, 3), (2, 3), (3, 3), (5, 6), (6, 6)] {
        let script = Script::default().begin(100).rows(TOPIC, 3).fails();
        let (mut stream, _server) = script.write().await;
        let mut monitor = monitor(epoch);
        let ended = driver.run(&mut stream, start(epoch), &mut monitor, &shutdown);
        let text = ended.await.unwrap_err().to_string();
        assert!(text.contains("22P05"), "{text}");
        assert_eq!(
            driver.take_undecodable().unwrap().commit_lsn,
            Some(Lsn::new(100))
        );
        assert_eq!(state.lock().settled_rows, sent);
    }
    // The cause was repaired: what is behind those rows arrives, and they don't.
    let script = Script::default().begin(100).rows(TOPIC, 5).commit(100);
    let (mut stream, _server) = script.write().await;
    let mut monitor = monitor(7);
    tokio::select! {
        ended = driver.run(&mut stream, start(7), &mut monitor, &shutdown) => panic!("{ended:?}"),
        () = settled(&state, 8) => {}
    }
}

#[tokio::test]
async fn a_stop_by_signal_that_leaves_a_refused_row_ends_as_the_policy_says() {
    let broker = Broker::with_topics(&[TOPIC]);
    let (mut driver, state) = driver(config(|config| broker.configure(config)));
    let (mut monitor, shutdown) = (scripted::monitor(good), Shutdown::default());
    broker.refuse_records();
    let script = Script::default().begin(100).rows(TOPIC, 1).commit(100);
    let (mut stream, _server) = script.write().await;
    let signal = async {
        while in_flight(&state) == 0 {
            tokio::task::yield_now().await;
        }
        shutdown.requested.cancel();
    };
    let run = driver.run(&mut stream, start(0), &mut monitor, &shutdown);
    match tokio::join!(run, signal).0 {
        Err(Failure::Fatal(stop)) => assert_eq!(stop.exit, Exit::Policy, "{stop}"),
        other => panic!("{other:?}"),
    }
}

/// It may have lost the slot meanwhile, and the check that would tell never comes.
#[tokio::test]
async fn a_server_that_stops_lets_nobody_send_who_must_not() {
    let broker = Broker::with_topics(&[TOPIC]);
    let (mut driver, state) = driver(config(|config| {
        config.postgres.status_interval = TICK;
        // Otherwise no row would be read without a check, and none could be sent by mistake.
        config.postgres.wait_for_sync_standby = false;
        broker.configure(config);
    }));
    let seen = state.clone();
    let mut monitor = scripted::answering(move || match in_flight(&seen) {
        0 => SlotNews::Unknown(anyhow!("no answer")),
        _ => SlotNews::ServerShutdown,
    });
    let (mut stream, mut server) = Script::default().write().await;
    let rows = async {
        while state.lock().last_error.is_none() {
            tokio::task::yield_now().await;
        }
        let script = Script::default().begin(100).rows(TOPIC, 3).commit(100);
        server.write_all(&script.0).await.unwrap();
    };
    let shutdown = Shutdown::default();
    let run = driver.run(&mut stream, start(0), &mut monitor, &shutdown);
    let text = tokio::join!(run, rows).0.unwrap_err().to_string();
    assert!(text.contains("with 3 unconfirmed rows"), "{text}");
    assert_eq!(state.lock().settled_rows, 0);
}

/// What `/ready`, `/metrics` and `/api/status` say, which must be the same.
fn told(state: &State) -> (Option<String>, Option<f64>) {
    let limit = 4 * TICK;
    let metrics = Metrics::new().text(state, "s", Duration::from_secs(60));
    let seconds = metrics.lines().find_map(|line| {
        let seconds = line.strip_prefix("walpost_oldest_unpublished_seconds ")?;
        Some(seconds.parse::<f64>().unwrap())
    });
    let now = state.lock();
    let reason = now.not_ready(limit);
    let status = PublisherPart::of(&now, limit);
    // A reason has the elapsed seconds, which may rise between two calls.
    let reasons = [reason.clone(), now.not_ready(limit)];
    assert!(reasons.contains(&status.not_ready), "{reasons:?}");
    assert_eq!(
        status.oldest_unpublished_seconds.is_some(),
        seconds.is_some()
    );
    assert!(reason.is_none() || status.lag.unwrap().seconds_left.is_none());
    (reason, seconds)
}

async fn until<T>(mut found: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(began.elapsed() < Duration::from_secs(60), "never");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn what_is_told_is_true_when_idle_stalled_by_the_server_or_by_one_partition_and_without_a_stream()
 {
    let broker = Broker::with_topics(&[TOPIC, SICK]);
    let (mut driver, state) = driver(config(|config| {
        broker.configure(config);
        // A row is described once, after this time. Its partition must be known by then.
        config.http.not_ready_after = 80 * TICK;
    }));
    assert_eq!(told(&state), (Some("starting".into()), None));
    let look = |end: u64| {
        let mut facts = facts();
        facts.now = jiff::Timestamp::now();
        facts.server.wal_lsn = Some(Lsn::new(end));
        facts.slot.as_mut().unwrap().confirmed_flush_lsn = Some(Lsn::new(1));
        state.set_facts(facts);
    };
    let is_ready = || told(&state).0.is_none().then_some(());
    let (mut stream, mut server) = Script::default().keepalive(100).write().await;
    let (mut monitor, shutdown) = (scripted::monitor(good), Shutdown::default());
    let states = async {
        state.lock().role = crate::observe::snapshot::Role::Publisher;
        until(is_ready).await;
        // Idle: for longer than the limit, and the log ends where it did.
        tokio::time::sleep(5 * TICK).await;
        look(100);
        until(|| (told(&state) == (None, Some(0.0))).then_some(())).await;

        // The log goes on, and the server sends nothing but signs of life.
        look(2000);
        let reason = until(|| told(&state).0).await;
        assert!(reason.contains("PostgreSQL has not sent"), "{reason}");
        assert!(told(&state).1 > Some(0.1));
        let script = Script::default().keepalive(2000);
        server.write_all(&script.0).await.unwrap();
        until(|| (told(&state) == (None, Some(0.0))).then_some(())).await;

        // One partition has no leader, the other topic flows.
        broker.remove_leader(SICK);
        let script = Script::default().begin(3000).rows(SICK, 1).commit(3000);
        server.write_all(&script.0).await.unwrap();
        let mut end = 3000;
        let reason = until(|| {
            end += 100;
            let script = Script::default().begin(end).rows(TOPIC, 1).commit(end);
            // As much as fits: this must not block.
            let _ = futures_util::FutureExt::now_or_never(server.write_all(&script.0));
            told(&state).0.filter(|reason| reason.contains("waits for"))
        });
        let reason = reason.await;
        assert!(
            reason.contains("0/BB8:1 waits for partition 0 of topic sick"),
            "{reason}"
        );
        until(|| (state.lock().settled_rows > 0).then_some(())).await;
        let cause = "partition 0 of topic sick: it has no leader";
        until(|| told(&state).0.filter(|reason| reason.contains(cause))).await;
        drop(server);
    };
    let run = driver.run(&mut stream, start(0), &mut monitor, &shutdown);
    assert!(tokio::join!(run, states).0.is_err());
    let (reason, seconds) = told(&state);
    assert_eq!(reason.as_deref(), Some("no replication stream"));
    assert!(seconds > Some(0.0), "it still waits");
    let metrics = Metrics::new().text(&state, "s", Duration::from_secs(60));
    let mut samples = metrics.lines().filter(|line| !line.starts_with('#'));
    assert_eq!(samples.find(|line| line.contains("in_flight")), None);
}

#[tokio::test]
async fn a_side_connection_to_another_server_vouches_for_nothing() {
    let (mut driver, _) = driver(config(|_| {}));
    // The one that was promoted while the old one still streams.
    let mut monitor = scripted::monitor(|| {
        let mut facts = good();
        facts.server.timeline += 1;
        facts
    });
    let (mut stream, _server) = Script::default().write().await;
    let shutdown = Shutdown::default();
    let run = driver.run(&mut stream, start(0), &mut monitor, &shutdown);
    let ended = tokio::time::timeout(Duration::from_secs(60), run).await;
    let text = ended.expect("it goes on").unwrap_err().to_string();
    assert!(text.contains("different server"), "{text}");
}

#[tokio::test]
async fn a_process_that_was_paused_before_its_stream_sends_nothing_until_a_check() {
    // Otherwise no row would be read without a check, and none could be sent by mistake.
    let (mut driver, state) = driver(config(|it| it.postgres.wait_for_sync_standby = false));
    driver.io.assume_topics_exist(true);
    let mut monitor = scripted::answering(move || match in_flight(&state) {
        0 => SlotNews::Unknown(anyhow!("no answer")),
        _ => SlotNews::ServerShutdown,
    });
    let script = Script::default().begin(100).rows(TOPIC, 3).commit(100);
    let (mut stream, _server) = script.write().await;
    let start = start_after(0, Duration::from_secs(10));
    let shutdown = Shutdown::default();
    let ended = driver
        .run(&mut stream, start, &mut monitor, &shutdown)
        .await;
    let text = ended.unwrap_err().to_string();
    assert!(text.contains("with 3 unconfirmed rows"), "{text}");
    assert_eq!(
        driver.engine.ledger().window().rows_in_sink(),
        0,
        "another publisher may have the slot"
    );
}

#[tokio::test]
async fn each_turn_tells_that_the_loop_lives_and_since_when_nothing_may_be_sent() {
    let (mut driver, state) = driver(config(|_| {}));
    let began = clock();
    let start = start_after(1, Duration::from_secs(10));
    driver.observer.begin(began);
    driver.engine.begin(began, start);
    let instant = began.instant + TICK;
    let now = Now { instant, ..began };
    driver.engine.turn(now, &mut Vec::new()).unwrap();
    driver.observer.turn(&mut driver.engine, now);
    let stream = state.lock().stream.clone().unwrap();
    assert_eq!((stream.turned, stream.suspended), (instant, Some(instant)));
}

#[tokio::test]
async fn without_a_stream_nothing_is_sent_that_was_not_sent_before() {
    let broker = Broker::with_topics(&[TOPIC]);
    let (mut driver, state) = driver(config(|config| broker.configure(config)));
    let (mut monitor, shutdown) = (scripted::monitor(good), Shutdown::default());
    let script = Script::default().begin(100).rows(TOPIC, 1).commit(100);
    let (mut stream, mut server) = script.write().await;
    let ends = async {
        settled(&state, 1).await;
        // The next ones are on their way when the stream ends.
        broker.delay_replies(Duration::from_secs(60));
        let script = Script::default().begin(200).rows(TOPIC, 3).commit(200);
        server.write_all(&script.0).await.unwrap();
        until(|| (in_flight(&state) == 3).then_some(())).await;
        tokio::time::sleep(4 * TICK).await;
        drop(server);
    };
    let run = driver.run(&mut stream, start(0), &mut monitor, &shutdown);
    assert!(tokio::join!(run, ends).0.is_err());
    // Their connection breaks, and the client would send them once more.
    broker.stop();
    for _ in 0..3 {
        let dropped = driver.io.next_dropped_record();
        let dropped = tokio::time::timeout(Duration::from_secs(60), dropped).await;
        dropped.expect("a record stays in the client");
    }
}

#[tokio::test]
async fn an_event_that_cannot_be_sent_at_all_counts_as_a_failure() {
    let metrics = Arc::new(Metrics::new());
    let (mut driver, state) = driver_with_metrics(config(|_| {}), metrics.clone());
    let (mut monitor, shutdown) = (scripted::monitor(good), Shutdown::default());
    let script = Script::default().begin(100).rows("not a topic's name", 1);
    let (mut stream, _server) = script.commit(100).write().await;
    let ended = driver
        .run(&mut stream, start(0), &mut monitor, &shutdown)
        .await;
    assert!(matches!(ended, Err(Failure::Fatal(_))), "{ended:?}");
    let text = metrics.text(&state, "s", Duration::from_secs(60));
    let name = "walpost_delivery_failures_total";
    let failures = text.lines().filter_map(|line| line.strip_prefix(name));
    let failures: Vec<_> = failures.collect();
    assert_eq!(failures, ["{class=\"event\",code=\"topic_invalid\"} 1"]);
}
