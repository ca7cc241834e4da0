//! Routes that lead nowhere: their rows wait and are named, others flow, and the fix is enough.

use std::{
    fs,
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    thread,
};

use serde_json::json;

use super::wait_letters;
use crate::harness::{Scene, Walpost, proxy::Proxy, rabbitmq::EXCHANGE, until};

/// Waits until the status gives these words as the reason for which the topic's rows wait.
#[track_caller]
fn waits(walpost: &Walpost, topic: &str, words: &str) {
    until(format_args!("{topic} waits: {words}"), 60, || {
        let status = walpost.api_status();
        let mut waiting = status["waiting_topics"].as_array()?.iter();
        let reason = waiting.find(|one| one["topic"] == topic)?["reason"].as_str()?;
        reason.contains(words).then_some(())
    });
}

/// Inserts one row for each of many keys of each aggregate type, with the types interleaved.
fn burst(scene: &Scene, kinds: &str, seq: u32) {
    scene.sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT kind, kind || i, 'T', jsonb_build_object('seq', {seq})
         FROM generate_series(1, 100) i, unnest('{{{kinds}}}'::text[]) kind ORDER BY i"
    ));
}

#[test]
fn a_missing_exchange_binding_or_permission_stops_only_its_topic() {
    let scene = Scene::rabbitmq();
    let vhost = scene.vhost();
    let kinds = ["order", "missing", "unbound", "denied"];
    let [order, missing, unbound, denied] = kinds.map(|kind| scene.topic(kind));
    for kind in kinds {
        scene.create_topic(kind, 1, &[]);
    }
    for topic in [&order, &unbound, &denied] {
        vhost.exchange(topic, "fanout");
    }
    vhost.bind(&order, &order, "");
    vhost.bind(&denied, &denied, "");
    let url = vhost.user("^$", "order|missing|unbound", "^$");
    let mut walpost = scene.walpost();
    walpost
        .set("rabbitmq.url", url.as_str())
        .set("rabbitmq.exchange", "{topic}");
    walpost.init();
    burst(&scene, &kinds.join(","), 1);
    let mut run = scene.started(&walpost);
    scene.wait_records(100);
    waits(&walpost, &missing, "does not exist");
    waits(&walpost, &unbound, "no queue is bound");
    waits(&walpost, &denied, "write permission");
    let fixes = [
        "declare exchange",
        "set_permissions",
        "RabbitMQ's administrator",
    ];
    walpost.command(&["check"]).expect(3, &fixes);
    assert!(run.says("declare binding"), "{}", run.log());

    vhost.exchange(&missing, "fanout");
    vhost.bind(&missing, &missing, "");
    vhost.bind(&unbound, &unbound, "");
    vhost.permit(&url, "^$", ".*", "^$");
    scene.judge_once(400);

    // Now all share a channel, which the broker closes.
    vhost.delete_exchange(&missing);
    burst(&scene, "order,missing", 2);
    burst(&scene, "order,missing", 3);
    waits(&walpost, &missing, "does not exist");
    scene.wait_records(300);
    vhost.exchange(&missing, "fanout");
    vhost.bind(&missing, &missing, "");
    scene.judge(800);
    wait_letters(&scene, &[]);
    run.stop(0);
}

#[test]
fn check_tries_many_routes_at_once_and_still_names_a_missing_one() {
    let scene = Scene::rabbitmq();
    let vhost = scene.vhost();
    let proxy = Proxy::new(vhost.broker.address());
    proxy.keep_distance(5);
    let mut walpost = scene.walpost();
    walpost
        .set("rabbitmq.url", vhost.url_at(&proxy.address()))
        .set("rabbitmq.exchange", "");
    walpost.init();
    for kind in (0..10).map(|number| format!("kind{number}")) {
        vhost.queue(&scene.topic(&kind));
        scene.insert_row(&[("aggregate_type", format!("'{kind}'").as_str())]);
    }
    let before = proxy.round_trips();
    walpost.command(&["check"]).expect(0, &[]);
    // One by one, they take 70.
    let round_trips = proxy.round_trips() - before;
    assert!(round_trips < 35, "{round_trips}");
    assert_eq!(vhost.ready(&scene.topic("kind0")), 0);

    let missing = scene.topic("kind5");
    vhost.delete_queue(&missing);
    let checked = walpost.command(&["check"]);
    let checked = checked.expect(3, &[&missing, "declare queue"]);
    let last = format!("{}\"): its events would wait", scene.topic("kind9"));
    assert!(!checked.out.contains(&last), "{}", checked.out);

    walpost.set("rabbitmq.exchange", "{topic}");
    walpost.command(&["check"]).expect(3, &["declare exchange"]);
}

/// lapin attaches a return to any confirm, so the returned message's own one can look clean.
#[test]
fn a_returned_message_among_confirmed_ones_is_not_settled() {
    let scene = Scene::rabbitmq();
    let (vhost, gone) = (scene.vhost(), scene.topic("gone"));
    let walpost = scene.ready(1);
    scene.create_topic("gone", 1, &[]);
    let mut run = scene.started(&walpost);
    burst(&scene, "order,gone", 1);
    scene.judge_once(200);

    vhost.unbind(EXCHANGE, &gone, &gone);
    burst(&scene, "order,gone", 2);
    waits(&walpost, &gone, "no queue is bound");
    scene.wait_records(200);
    vhost.bind(EXCHANGE, &gone, &gone);
    scene.judge_once(400);
    assert!(!run.says("Server returned"), "lapin logs payloads");
    run.stop(0);
}

#[test]
fn an_unbound_event_type_holds_only_its_key() {
    let scene = Scene::rabbitmq();
    let (vhost, queue) = (scene.vhost(), scene.topic("order"));
    let mut walpost = scene.ready(1);
    walpost.set("rabbitmq.routing_key", "{aggregate_type}.{event_type}");
    vhost.bind(EXCHANGE, &queue, "order.T");
    scene.insert("a", 2);
    scene.insert_row(&[("aggregate_id", "'a'"), ("event_type", "'New'")]);
    scene.insert("a", 1);
    scene.insert("b", 3);
    scene.insert_row(&[("aggregate_id", "'c'"), ("event_type", "'New'")]);
    let mut run = scene.started(&walpost);
    wait_letters(&scene, &["pending NO_ROUTE", "held", "pending NO_ROUTE"]);
    assert_eq!(scene.wait_records(5).len(), 5);

    vhost.bind(EXCHANGE, &queue, "order.New");
    let replay = walpost.command(&["dead-letters", "replay", "--all"]);
    replay.expect(0, &[]);
    scene.wait_records(8);
    scene.judge_once(8);
    run.stop(0);
    let log = run.log();
    assert_eq!(
        log.matches("events become dead letters").count(),
        1,
        "{log}"
    );
}

/// RabbitMQ refuses an expired token as it does a missing permission.
#[test]
fn a_refusal_renews_the_login_if_the_password_file_has_a_new_one_that_works() {
    let scene = Scene::rabbitmq();
    let vhost = scene.vhost();
    let mut walpost = scene.ready(1);
    let url = vhost.user("^$", "^$", "^$");
    let login = url["amqp://".len()..].split('@').next().unwrap();
    let (user, password) = login.split_once(':').unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, password).unwrap();
    walpost
        .set("rabbitmq.url", url.replace(login, user))
        .set("rabbitmq.password_file", file.path().to_str().unwrap());
    let mut run = scene.started(&walpost);
    run.wait_says("connected to rabbitmq", 60);

    let account = json!({"password": "second-secret", "tags": ""});
    vhost.broker.api("PUT", &format!("users/{user}"), account);
    fs::write(&file, "second-secret").unwrap();
    scene.insert("a", 2);
    waits(&walpost, &scene.topic("order"), "write permission");
    run.wait_says("rabbitmq.password_file has changed", 60);
    run.wait_says("rabbitmq accepts records again", 60);

    fs::write(&file, "wrong-secret").unwrap();
    run.wait_says("a login with it fails", 60);
    vhost.permit(&url, "^$", ".*", "^$");
    scene.judge_once(2);
    run.stop(0);
    assert!(!run.says("-secret"), "{}", run.log());
}

/// Returns the address of a relay to `broker` that offers each connection a single channel number.
fn with_one_channel(broker: SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let server = TcpStream::connect(broker).expect("the broker");
            let mut from_client = client.try_clone().expect("a socket");
            let mut to_server = server.try_clone().expect("a socket");
            thread::spawn(move || {
                let _ = io::copy(&mut from_client, &mut to_server);
                let _ = to_server.shutdown(Shutdown::Both);
            });
            thread::spawn(move || {
                let _ = lower_channel_max(&server, &client);
                let _ = client.shutdown(Shutdown::Both);
            });
        }
    });
    address
}

/// Copies the broker's frames, with a `channel_max` of 1 in `connection.tune`.
fn lower_channel_max(mut server: &TcpStream, mut client: &TcpStream) -> io::Result<()> {
    const TUNE: [u8; 4] = [0, 10, 0, 30];
    loop {
        // Type, channel and size; then the payload and an end byte.
        let mut frame = vec![0_u8; 7];
        server.read_exact(&mut frame)?;
        let size = u32::from_be_bytes([frame[3], frame[4], frame[5], frame[6]]);
        frame.resize(size as usize + 8, 0);
        server.read_exact(&mut frame[7..])?;
        if frame[0] == 1 && frame[7..].starts_with(&TUNE) {
            frame[11..13].copy_from_slice(&1_u16.to_be_bytes());
        }
        client.write_all(&frame)?;
    }
}

/// Each trial of a missing exchange costs a channel number, so the numbers must be used again.
#[test]
fn a_topic_goes_on_after_its_trials_have_used_up_the_channel_numbers() {
    let scene = Scene::rabbitmq();
    let (vhost, topic) = (scene.vhost(), scene.topic("order"));
    let mut walpost = scene.ready(1);
    let relay = with_one_channel(vhost.broker.address());
    walpost.set("rabbitmq.url", vhost.url_at(&relay));
    let mut run = scene.started(&walpost);
    vhost.delete_exchange(EXCHANGE);
    scene.insert("a", 2);
    waits(&walpost, &topic, "does not exist");

    vhost.exchange(EXCHANGE, "topic");
    vhost.bind(EXCHANGE, &topic, &topic);
    scene.judge_once(2);
    assert!(!run.says("was lost"), "{}", run.log());
    run.stop(0);
}
