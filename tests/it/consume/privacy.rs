//! What an error quotes of an event is stored, and is neither logged nor served without the token.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    thread,
};

#[cfg(feature = "schemas")]
use serde_json::json;

use super::{FUNCTION, Shop};
#[cfg(feature = "schemas")]
use crate::harness::registry::Registry;
use crate::harness::{Run, Scene, Walpost, until};

/// It is in each key, header, payload and secret. Errors of a schema quote only 12 characters.
const MARKER: &str = "Xq7marker";

const OPEN_ROUTES: [&str; 10] = [
    "/ready",
    "/metrics",
    "/api/status",
    "/api/overview",
    "/api/history",
    "/api/audit-log",
    "/api/dead-letters",
    "/api/dead-letters/browse",
    "/api/find?event_id=1",
    "/",
];

/// Starts the command at level debug, with secrets that have the marker.
fn start(walpost: &mut Walpost, command: &str) -> Run {
    let file = walpost.folder.join("token");
    std::fs::write(&file, MARKER).expect("write the token");
    walpost
        .set("http.admin_token_file", file.to_str().expect("a path"))
        .set("kafka.properties.sasl.password", MARKER);
    walpost.spawn(&[command, "--log-level", "debug"])
}

/// Waits for so many errors that quote the marker, and then looks for it wherever no token is needed.
#[track_caller]
fn assert_private(scene: &Scene, walpost: &Walpost, mut run: Run, quotes: i64, shown: &[&str]) {
    let count = format!(
        "SELECT count(*) FROM (SELECT error_text FROM walpost.dead_letter UNION ALL
          SELECT error_text FROM walpost.consumer_dead_letter) d WHERE error_text LIKE '%{MARKER}%'"
    );
    until(format_args!("{quotes} errors quote events"), 60, || {
        (scene.sql.number(&count) == quotes).then_some(())
    });
    let get = |path: &str| walpost.get(path).expect("an answer");
    for path in OPEN_ROUTES {
        let (_, text) = get(path);
        assert!(!text.contains(MARKER), "{path}: {text}");
    }
    let token = format!("Bearer {MARKER}");
    for path in ["/api/dead-letters", "/api/dead-letters/browse"] {
        let (_, text) = get(path);
        assert!(shown.iter().all(|words| text.contains(words)), "{text}");
        assert_eq!(get(&format!("{path}?key=a")).0, 401);
        let answer = walpost.request("GET", path, &[("Authorization", &token)], "");
        let (_, text) = answer.expect("an answer");
        assert!(text.matches(MARKER).count() as i64 >= quotes, "{text}");
    }
    run.stop(0);
    assert!(!run.log().contains(MARKER), "{}", run.log());
}

#[test]
fn errors_of_a_function_on_every_version() {
    let mut shop = Shop::with(1, FUNCTION);
    shop.scene.sql.run(
        "CREATE TABLE public.customer (email text CONSTRAINT short CHECK (length(email) < 3), name text NOT NULL);
        GRANT ALL ON public.customer TO PUBLIC;
        CREATE OR REPLACE FUNCTION public.on_event(e walpost.event) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
          CASE (e).id
            WHEN '1' THEN INSERT INTO public.customer VALUES ((e).key, NULL);
            WHEN '2' THEN INSERT INTO public.customer VALUES ((e).key, 'name');
            WHEN '3' THEN PERFORM ((e).headers->>'note')::integer;
            WHEN '4' THEN RAISE 'no customer %', (e).key;
            WHEN '5' THEN RAISE USING ERRCODE = '53100', MESSAGE = (e).key, TABLE = (e).key;
            WHEN '6' THEN EXECUTE format('SELECT %I', (e).key);
            ELSE NULL;
          END CASE;
        END $$",
    );
    for id in 1..=20 {
        let (key, id) = (format!("{MARKER}{id}"), id.to_string());
        shop.send_raw(key.as_bytes(), &[("event_id", &id), ("note", MARKER)]);
    }
    shop.send("broken", "a", MARKER);
    let run = start(&mut shop.walpost, "consume");
    let shown = [
        "SQLSTATE 23502, table customer, column name",
        "constraint short",
    ];
    assert_private(&shop.scene, &shop.walpost, run, 7, &shown);
}

#[test]
fn answers_of_a_receiver() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("an address");
    let handler = format!(
        "handler = \"http\"\nurl = \"http://{address}/{{key}}?secret={MARKER}\"\nheaders = {{ authorization = \"{MARKER}\" }}"
    );
    thread::spawn(move || {
        let mut statuses = [429, 503, 307].into_iter();
        for stream in listener.incoming() {
            let mut reader = BufReader::new(stream.expect("a client"));
            let lines = reader.by_ref().lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let _ = reader.read_exact(&mut [0; MARKER.len()]);
            let (status, length) = (statuses.next().unwrap_or(422), MARKER.len());
            let _ = write!(
                reader.get_mut(),
                "HTTP/1.1 {status} Said\r\nLocation: /{MARKER}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{MARKER}"
            );
        }
    });
    let mut shop = Shop::with(1, &handler);
    shop.send("1", MARKER, MARKER);
    let run = start(&mut shop.walpost, "consume");
    assert_private(&shop.scene, &shop.walpost, run, 1, &["HTTP error (422)"]);
}

#[test]
#[cfg(feature = "schemas")]
fn misfits_of_a_publisher_and_dead_letters_without_a_summary() {
    let (scene, registry) = (Scene::new(), Registry::start());
    let mut walpost = scene.ready(1);
    walpost
        .set("registry.url", registry.url.as_str())
        .set("registry.token", MARKER)
        .set("outbox.format", "avro");
    registry.require(&format!("Bearer {MARKER}"));
    let field = json!({"name": "prices", "type": {"type": "map", "values": "long"}});
    let schema = json!({"type": "record", "name": "Order", "fields": [field]});
    let subject = format!("{}-value", scene.topic("order"));
    registry.register(&subject, json!({"schema": schema.to_string()}));
    let payloads = [
        json!({"prices": {MARKER: MARKER}}),
        json!({MARKER: 1}),
        json!({"prices": MARKER}),
    ];
    for (number, payload) in payloads.iter().enumerate() {
        let (key, payload) = (format!("'{MARKER}{number}'"), format!("'{payload}'"));
        scene.insert_row(&[("aggregate_id", &key), ("payload", &payload)]);
    }
    scene.insert_row(&[("aggregate_type", &format!("'{MARKER}!'"))]);
    let run = start(&mut walpost, "run");
    let as_released = "UPDATE walpost.dead_letter SET error_summary = NULL, error_code = 'unheard_of' WHERE id = 3 RETURNING 1";
    until("a third dead letter", 60, || scene.sql.value(as_released));
    let shown = ["$.prices.*: expected", "error unheard_of;"];
    assert_private(&scene, &walpost, run, 4, &shown);
}

#[test]
#[cfg(feature = "oidc")]
fn the_password_in_an_issuers_url() {
    let mut shop = Shop::new(1);
    let url = format!(
        "http://me:{MARKER}@127.0.0.1:{}/token",
        crate::harness::free_port()
    );
    for (name, value) in [
        ("security.protocol", "SASL_PLAINTEXT"),
        ("sasl.mechanism", "OAUTHBEARER"),
        ("sasl.oauthbearer.method", "oidc"),
        ("sasl.oauthbearer.client.id", "me"),
        ("sasl.oauthbearer.client.secret", MARKER),
        ("sasl.oauthbearer.token.endpoint.url", &url),
    ] {
        shop.walpost.set(&format!("kafka.properties.{name}"), value);
    }
    let mut run = shop.walpost.spawn(&["consume", "--log-level", "debug"]);
    run.wait_says("http://me:***@", 60);
    assert!(!run.log().contains(MARKER), "{}", run.log());
    run.kill();
}
