//! The four paths, and clients that send half a request.

use std::{
    pin::Pin,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Instant,
};

use axum::{
    Json,
    extract::{Query, State},
    http::HeaderMap,
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    task::JoinHandle,
};

use super::{
    dead_letters::{LISTS, Letters},
    probes::{Wanted, ready},
    publisher::{PublisherApi, status},
    *,
};
use crate::{
    config,
    dead_letters::operator_session::OperatorSession,
    observe::snapshot::{Role, Snapshot, Streaming},
    postgres::{
        client::conninfo::ConnInfo,
        slot::facts::{
            SlotFacts,
            tests::{facts, names},
        },
    },
};

struct Server {
    address: SocketAddr,
    /// How often its database was asked.
    asked: Arc<AtomicUsize>,
    shared: PublisherApi,
    stop: CancellationToken,
    serving: JoinHandle<()>,
}

/// A server whose database answers with `fresh`.
async fn server(fresh: Option<SlotFacts>) -> Server {
    let listener = bind("127.0.0.1:0").await.unwrap().unwrap();
    let address = listener.local_addr().unwrap();
    let asked = Arc::new(AtomicUsize::new(0));
    let counter = asked.clone();
    let refresh = move || -> Pin<Box<dyn Future<Output = Option<SlotFacts>> + Send>> {
        counter.fetch_add(1, Relaxed);
        Box::pin(std::future::ready(fresh.clone()))
    };
    let shared = PublisherApi {
        state: Arc::default(),
        metrics: Arc::default(),
        names: Arc::new(names()),
        refresh: Arc::new(refresh),
        not_ready_after: Duration::from_secs(60),
        config: Arc::default(),
        letters: Letters::new(Arc::new(OperatorSession::new(
            nowhere(),
            names().slot,
            Vec::new(),
        ))),
        guard: Arc::new(Guard::new(&config::Http::default()).unwrap()),
        cache: Arc::default(),
        closed: Arc::default(),
    };
    let stop = CancellationToken::new();
    let routes = guard_reads(
        shared.clone().routes(),
        &listener,
        Guard::clone(&shared.guard),
    );
    let serving = tokio::spawn(serve(listener, routes, stop.clone()));
    Server {
        address,
        asked,
        shared,
        stop,
        serving,
    }
}

/// A database that is not running.
fn nowhere() -> ConnInfo {
    let postgres = config::Postgres {
        url: Some(crate::os::env::Secret::new(
            "postgres://nobody@127.0.0.1:1/none",
        )),
        ..config::Postgres::default()
    };
    ConnInfo::resolve(&postgres, &crate::os::env::Env::default()).unwrap()
}

/// Status line and headers, and the body.
async fn get(address: SocketAddr, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.0\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

#[tokio::test]
async fn readiness_says_why_not() {
    let Server {
        address, shared, ..
    } = server(None).await;
    let (head, body) = get(address, "/ready").await;
    assert!(head.starts_with("HTTP/1.0 503"), "{head}");
    assert_eq!(body, r#"{"ready":false,"reason":"starting"}"#);
    {
        let mut state = shared.state.lock();
        (state.role, state.trouble) = (Role::Publisher, None);
        state.stream = Some(Streaming::begin(Instant::now()));
    }
    let (head, body) = get(address, "/ready").await;
    assert!(head.starts_with("HTTP/1.0 200"), "{head}");
    assert_eq!(body, r#"{"ready":true,"reason":null}"#);
    // A rolling update waits for the new process, which waits for the old one.
    shared.state.lock().role = Role::Standby;
    let (head, _) = get(address, "/ready").await;
    assert!(head.starts_with("HTTP/1.0 503"), "{head}");
    let (head, _) = get(address, "/ready?standby=ok").await;
    assert!(head.starts_with("HTTP/1.0 200"), "{head}");
    // The old one is not stopped for a process that cannot log in to Kafka, and such a publisher is not ready.
    shared.state.lock().sink_name = "kafka";
    shared.state.lock().sink_unanswered = Some("wrong password".into());
    for role in [Role::Standby, Role::Publisher] {
        shared.state.lock().role = role;
        let (head, body) = get(address, "/ready?standby=ok").await;
        assert!(head.starts_with("HTTP/1.0 503"), "{head}");
        assert!(body.contains("kafka wrong password"), "{body}");
    }
    shared.state.lock().sink_unanswered = None;
    assert!(get(address, "/live").await.0.starts_with("HTTP/1.0 200"));
    assert!(get(address, "/").await.0.starts_with("HTTP/1.0 404"));
    let (head, body) = get(address, "/metrics").await;
    assert!(
        head.contains("content-type: text/plain; version=0.0.4"),
        "{head}"
    );
    assert!(
        body.contains("walpost_role{role=\"publisher\"} 1"),
        "{body}"
    );
}

#[tokio::test]
async fn a_loop_that_stands_still_and_events_that_may_not_be_sent_are_told() {
    let Server {
        address, shared, ..
    } = server(None).await;
    let long_ago = Instant::now() - Duration::from_secs(70);
    let mut stream = Streaming::begin(Instant::now());
    stream.suspended = Some(long_ago);
    {
        let mut state = shared.state.lock();
        (state.role, state.trouble) = (Role::Publisher, None);
        state.stream = Some(stream);
    }
    let (head, body) = get(address, "/ready").await;
    assert!(head.starts_with("HTTP/1.0 503"), "{head}");
    assert!(body.contains("nothing may be sent for 7"), "{body}");
    assert!(get(address, "/live").await.0.starts_with("HTTP/1.0 200"));
    if let Some(stream) = &mut shared.state.lock().stream {
        stream.turned = long_ago;
    }
    assert!(get(address, "/live").await.0.starts_with("HTTP/1.0 503"));
}

/// Probes and scrapers come by the name of a Service, or by a Pod's address.
#[tokio::test]
async fn on_loopback_only_the_probes_and_the_metrics_answer_to_any_host() {
    let Server {
        address, shared, ..
    } = server(None).await;
    {
        let mut state = shared.state.lock();
        (state.role, state.trouble) = (Role::Publisher, None);
        state.stream = Some(Streaming::begin(Instant::now()));
    }
    for (host, is_ours) in [
        ("walpost.ns.svc:9464", true),
        ("localhost:9464", true),
        ("evil.example", false),
        ("", false),
    ] {
        for path in ["/live", "/ready", "/metrics", "/api/status"] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let request = format!(
                "GET {path} HTTP/1.1\r\nhost: {host}\r\norigin: http://x\r\nconnection: close\r\n\r\n"
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).await.unwrap();
            let is_refused = !is_ours && path == "/api/status";
            let status = if is_refused {
                "HTTP/1.1 403"
            } else {
                "HTTP/1.1 200"
            };
            assert!(answer.starts_with(status), "{path} {host}: {answer}");
            assert_eq!(answer.contains("A proxy must send"), is_refused);
        }
    }
}

/// Before the database is asked: there is none here.
#[tokio::test]
async fn payloads_need_a_token_on_this_machine_too() {
    let server = server(None).await;
    let (head, body) = get(server.address, "/api/dead-letters?payload=true").await;
    assert!(head.starts_with("HTTP/1.0 403"), "{head}");
    assert!(body.contains("http.admin_token_file"), "{body}");
    let (head, _) = get(server.address, "/api/dead-letters").await;
    assert!(
        head.starts_with("HTTP/1.0 503"),
        "a list needs none: {head}"
    );
}

#[tokio::test]
async fn status_takes_fresh_facts_or_else_the_last_ones() {
    let lsn = async |server: &Server| {
        let (_, body) = get(server.address, "/api/status").await;
        serde_json::from_str::<Value>(&body).unwrap()["confirmed_lsn"].clone()
    };
    let silent = server(None).await;
    assert_eq!(lsn(&silent).await, Value::Null);
    silent.shared.state.lock().slot = Some((facts(), Instant::now()));
    assert_eq!(lsn(&silent).await, "0/1000100");
    let mut newer = facts();
    newer.slot.as_mut().unwrap().confirmed_flush_lsn = Some("0/1000180".parse().unwrap());
    let fresh = server(Some(newer)).await;
    fresh.shared.state.lock().slot = Some((facts(), Instant::now()));
    assert_eq!(lsn(&fresh).await, "0/1000180");
}

#[tokio::test]
async fn however_many_ask_the_server_is_asked_once() {
    let server = server(Some(facts())).await;
    let path = "/api/status";
    let answers = tokio::join!(
        get(server.address, path),
        get(server.address, path),
        get(server.address, path)
    );
    for (head, body) in [answers.0, answers.1, answers.2] {
        assert!(head.starts_with("HTTP/1.0 200") && body.contains("0/1000100"));
    }
    assert_eq!(server.asked.load(Relaxed), 1);
}

/// They hold their places for as long as they may.
#[tokio::test]
async fn who_opens_many_connections_keeps_out_no_probe() {
    let Server { address, .. } = server(None).await;
    let mut held = Vec::new();
    for client in ["127.0.0.2:0", "127.0.0.3:0"].repeat(70) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(client.parse().unwrap()).unwrap();
        let mut stream = socket.connect(address).await.unwrap();
        stream.write_all(b"GET /live HT").await.unwrap();
        held.push(stream);
    }
    let answer = timeout(HEAD_TIMEOUT / 2, get(address, "/live")).await;
    assert!(answer.is_ok_and(|(head, _)| head.starts_with("HTTP/1.0 200")));
}

#[tokio::test]
async fn only_a_few_lists_are_in_memory_until_they_are_read() {
    let Server { shared, .. } = server(None).await;
    let ask = async |permit: &Arc<Mutex<_>>| {
        let client = Client {
            address: "192.0.2.1:1".parse().unwrap(),
            is_here: false,
            permit: permit.clone(),
        };
        let (state, client) = (State(shared.clone()), Extension(client));
        let answer = dead_letters::list(state, client, HeaderMap::new(), Query(Vec::new()));
        // There is no database: it answers at once that it has none.
        timeout(Duration::from_secs(2), answer).await.is_ok()
    };
    let mut connections: Vec<_> = (0..=LISTS).map(|_| Arc::default()).collect();
    let last = connections.pop().unwrap();
    for connection in &connections {
        assert!(ask(connection).await);
    }
    assert!(!ask(&last).await);
    drop(connections);
    assert!(ask(&last).await);
}

#[tokio::test]
async fn what_errors_say_is_not_for_strangers() {
    let Server { shared, .. } = server(Some(facts())).await;
    let secret = || "db.internal refuses role app".to_owned();
    let told = async |is_here| {
        let client = Client {
            address: "192.0.2.1:1".parse().unwrap(),
            is_here,
            permit: Arc::default(),
        };
        let (state, client, headers) = (State(shared.clone()), Extension(client), HeaderMap::new());
        let wanted = Query(Wanted { standby: None });
        let ready = ready(state.clone(), client.clone(), wanted, headers.clone()).await;
        let ready = ready.into_response().into_body();
        let ready = axum::body::to_bytes(ready, usize::MAX).await.unwrap();
        let Json(status) = status(state, client, headers).await;
        let status = serde_json::to_string(&status).unwrap();
        format!("{} {status}", String::from_utf8_lossy(&ready))
    };
    let set = |change: &dyn Fn(&mut Snapshot)| {
        let mut state = shared.state.lock();
        (state.role, state.trouble) = (Role::Publisher, None);
        (state.stuck, state.sink_error) = (None, None);
        state.stream = Some(Streaming::begin(Instant::now()));
        state.last_error = Some((secret(), jiff::Timestamp::now()));
        change(&mut state);
    };
    let changes: [&dyn Fn(&mut Snapshot); 5] = [
        &|state| state.trouble = Some(secret()),
        &|state| (state.role, state.trouble) = (Role::Standby, Some(secret())),
        &|state| state.stuck = Some(("0/1".parse().unwrap(), secret())),
        &|state| {
            state.sink_error = Some(secret());
            state.stream.as_mut().unwrap().in_flight_rows = 1;
        },
        &|state| state.stream.as_mut().unwrap().dead_letter_error = Some(secret()),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        set(change);
        let (here, elsewhere) = (told(true).await, told(false).await);
        // An error that holds the slot is also the cause of the lag.
        let count = [4, 3, 4, 4, 3][index];
        assert_eq!(
            here.matches("db.internal").count(),
            count,
            "{index}: {here}"
        );
        assert!(!elsewhere.contains("db.internal"), "{index}: {elsewhere}");
        assert!(!elsewhere.contains("walpost:walpost") && elsewhere.contains("\"ready\":false"));
    }
}

#[tokio::test]
async fn half_a_request_is_cut_and_delays_no_stop() {
    let Server {
        address,
        stop,
        serving,
        ..
    } = server(None).await;
    let mut slow = TcpStream::connect(address).await.unwrap();
    slow.write_all(b"GET /live HT").await.unwrap();
    let began = Instant::now();
    let mut answer = Vec::new();
    slow.read_to_end(&mut answer).await.unwrap();
    assert!(
        began.elapsed() < 2 * HEAD_TIMEOUT,
        "cut after {:?}",
        began.elapsed()
    );
    let mut slow = TcpStream::connect(address).await.unwrap();
    slow.write_all(b"GET /live HT").await.unwrap();
    let mut idle = TcpStream::connect(address).await.unwrap();
    idle.write_all(b"GET /live HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    let _ = idle.read(&mut [0; 512]).await.unwrap();
    let began = Instant::now();
    stop.cancel();
    serving.await.unwrap();
    assert!(
        began.elapsed() < 2 * STOP_TIMEOUT,
        "stopped after {:?}",
        began.elapsed()
    );
}

#[tokio::test]
async fn an_address_in_use_is_named() {
    let taken = bind("127.0.0.1:0").await.unwrap().unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let stop = bind(&address).await.unwrap_err();
    assert_eq!(stop.exit, Exit::Error);
    let text = stop.to_string();
    assert!(
        text.contains(&address) && text.contains("http.listen"),
        "{text}"
    );
    assert!(bind("").await.unwrap().is_none());
}
