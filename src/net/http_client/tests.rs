use std::pin::pin;

use futures_util::{FutureExt as _, future::join_all};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpSocket, TcpStream},
    task::coop,
    time::{sleep, timeout},
};

use super::*;

/// Starts a server whose answer is the number of the connection. Returns its URL.
async fn serve() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for number in 0..100 {
            let (socket, _) = listener.accept().await.unwrap();
            tokio::spawn(answer_with(number, socket));
        }
    });
    url
}

async fn answer_with(number: usize, socket: TcpStream) {
    let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n{number:4}");
    let mut lines = BufReader::new(socket).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if line.is_empty() {
            lines.get_mut().write_all(answer.as_bytes()).await.unwrap();
        }
    }
}

async fn get(client: &Client, url: &str) -> Bytes {
    let request = Request::get(url).body(Full::default()).unwrap();
    client.send(request, 4).await.unwrap().body.unwrap()
}

#[tokio::test]
async fn a_connection_is_kept_until_it_is_old() {
    let url = serve().await;
    let mut client = Client::new(ClientSettings::default());
    let first = get(&client, &url).await;
    assert_eq!(get(&client, &url).await, first);
    client.longest_age = Duration::ZERO;
    assert_eq!(get(&client, &url).await, first);
    assert_ne!(get(&client, &url).await, first);
}

#[tokio::test]
async fn requests_wait_while_all_connections_are_taken() {
    let url = serve().await;
    let client = Client::new(ClientSettings {
        most_connections: 2,
        ..ClientSettings::default()
    });
    let mut used = join_all((0..20).map(|_| get(&client, &url))).await;
    used.sort();
    used.dedup();
    assert!(used.len() <= 2, "{used:?}");
}

#[tokio::test]
async fn waiting_requests_get_the_places_of_retired_connections() {
    let url = serve().await;
    let mut client = Client::new(ClientSettings {
        most_connections: 2,
        ..ClientSettings::default()
    });
    join_all((0..20).map(|_| get(&client, &url))).await;
    client.longest_age = Duration::ZERO;
    let mut used = join_all((0..10).map(|_| get(&client, &url))).await;
    used.sort();
    used.dedup();
    assert_eq!(used.len(), 10);
}

/// A server that serves one connection. Its queue is full, so further attempts to connect hang.
struct FullServer {
    url: String,
    _listener: TcpListener,
    _queued: TcpStream,
}

impl FullServer {
    async fn with_connection_of(client: &Client) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let url = format!("http://{address}/");
        let accept = async {
            let (socket, _) = listener.accept().await.unwrap();
            tokio::spawn(answer_with(0, socket));
        };
        tokio::join!(get(client, &url), accept);
        FullServer {
            url,
            _queued: TcpStream::connect(address).await.unwrap(),
            _listener: listener,
        }
    }
}

#[tokio::test]
async fn requests_behind_a_full_server_leave_few_attempts_to_connect() {
    let client = Client::new(ClientSettings {
        most_connections: 16,
        ..ClientSettings::default()
    });
    let full = FullServer::with_connection_of(&client).await;
    for _ in 0..25 {
        join_all((0..4).map(|_| get(&client, &full.url))).await;
    }
    // The attempts hang for 9 s, each with one of the client's connections.
    let other = serve().await.parse().unwrap();
    let opened = timeout(Duration::from_secs(5), client.connector.connect(&other)).await;
    opened.expect("a connection is left").unwrap();
}

#[tokio::test]
async fn spares_that_hang_hold_up_an_attempt_only_for_a_while() {
    let spares = spares::Spares::new(Duration::from_millis(10));
    let hang = |_| Box::pin(spares.limit(pending::<anyhow::Result<()>>()));
    let mut attempts = Vec::from_iter((0..20).map(hang));
    // They begin within a request, and go on without one.
    let begun = spares::as_request(join_all(&mut attempts));
    assert!(coop::unconstrained(begun).now_or_never().is_none());
    let as_spares = join_all(&mut attempts);
    assert!(coop::unconstrained(as_spares).now_or_never().is_none());

    let mut next = pin!(spares::as_request(spares.limit(async { Ok(()) })));
    assert!(next.as_mut().now_or_never().is_none());
    let ended = timeout(Duration::from_secs(15), next).await;
    ended.expect("the attempt begins").unwrap();
}

/// Polls a request as a busy task does: late, and mostly after other requests have used up tokio's budget.
async fn get_while_busy(client: Arc<Client>, url: String) {
    let mut request = pin!(get(&client, &url));
    let mut polls = 0;
    while request.as_mut().now_or_never().is_none() {
        sleep(Duration::from_millis(2)).await;
        polls += 1;
        while polls % 3 != 0 && coop::has_budget_remaining() {
            coop::consume_budget().await;
        }
    }
}

#[tokio::test]
async fn a_busy_task_passes_no_retired_connection_to_a_waiting_request() {
    let url = serve().await;
    let mut client = Client::new(ClientSettings {
        most_connections: 2,
        ..ClientSettings::default()
    });
    // As behind a full proxy, only one connection is left. It grows old while requests wait for it.
    let _taken = client
        .connector
        .connect(&url.parse().unwrap())
        .await
        .unwrap();
    client.longest_age = Duration::from_millis(40);
    let client = Arc::new(client);
    let requests = (0..40).map(|_| tokio::spawn(get_while_busy(client.clone(), url.clone())));
    let answers = timeout(Duration::from_secs(15), join_all(requests)).await;
    assert!(
        answers
            .expect("no request is stuck")
            .iter()
            .all(Result::is_ok)
    );
}

#[test]
fn the_advice_for_https_names_a_client_certificate_that_is_not_set() {
    let client = Client::new(ClientSettings::default());
    assert!(client.advice("https://handler/").contains("cert_file"));
    assert!(!client.advice("http://handler/").contains("cert_file"));
}

#[test]
fn connections_that_opened_together_retire_at_different_times() {
    let retired = [20, 40, 60].map(|age| {
        let opened_at = std::time::Instant::now() - Duration::from_secs(age);
        let all = (0..1000).map(|_| ConnectionHistory::new(opened_at));
        all.filter(|it| it.is_old(LONGEST_AGE)).count()
    });
    assert!(matches!(retired, [0, 1..1000, 1000]), "{retired:?}");
}
