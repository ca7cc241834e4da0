//! Section `[rabbitmq]`, logins, TLS, and connections that fail.

use std::{fs, net::SocketAddr, path::Path, pin::Pin};

use clap::ValueEnum;
use openssl::ssl::{Ssl, SslAcceptor, SslMethod, SslVerifyMode};
use tokio::net::{TcpListener, TcpStream};
use tokio_openssl::SslStream;
use walpost::{
    cli::docs::Page,
    config::{self, Config},
    os::env::Env,
    sink::rabbitmq::connect::connect,
};

use crate::harness::{
    Scene, block_on,
    certificates::{Issued, issue},
    proxy::Proxy,
    rabbitmq::Vhost,
    runtime,
};

fn load(folder: &Path, text: &str, env: &[(&str, &str)]) -> Result<Config, String> {
    let file = folder.join("walpost.toml");
    let outbox = if text.contains("[[outbox]]") {
        ""
    } else {
        "[[outbox]]\ntable = \"outbox\""
    };
    fs::write(&file, format!("{text}\n{outbox}")).expect("write walpost.toml");
    let env: Env = env.iter().copied().collect();
    let loaded = config::load(Some(&file), &env);
    loaded.map(|(config, _)| config).map_err(|e| e.to_string())
}

#[test]
fn the_section_selects_the_broker_and_refuses_what_cannot_work() {
    let folder = tempfile::tempdir().expect("a folder");
    let load = |text: &str, env: &[(&str, &str)]| load(folder.path(), text, env);
    let both = [("KAFKA_BROKERS", "k:1"), ("RABBITMQ_URL", "amqp://r")];
    assert!(load("", &both).unwrap().rabbitmq.is_none());
    let section = load("[rabbitmq]", &both).unwrap().rabbitmq.unwrap();
    assert_eq!(section.address(), "r:5672");
    let by_variable = load("[kafka]", &[("WALPOST_RABBITMQ__EXCHANGE", "x")]);
    assert!(by_variable.unwrap_err().contains("one broker"));

    let partition =
        "[[outbox]]\ntable = \"t\"\nadditional = [{ column = \"p\", placement = \"partition\" }]";
    for (keys, words) in [
        ("[kafka]\nbrokers = \"k:1\"", "one broker"),
        ("url = \"amqp://u:secret/@host\"", "percent-encode"),
        ("url = [\"amqp://u:secret@host\"]", "commas"),
        ("ca_file = \"ca.pem\"", "amqps://"),
        (
            "url = \"amqp://u:secret@h\"\npassword_file = \"p\"",
            "remove one",
        ),
        ("routing_key = \"{tenant}\"", "placement = \"header\""),
        ("exchange = \"{\"", "brace"),
        ("heartbeat = \"0s\"", "1s to 1h"),
        (partition, "no partitions"),
    ] {
        let error = load(&format!("[rabbitmq]\n{keys}"), &[]).unwrap_err();
        assert!(
            error.contains(words) && !error.contains("secret"),
            "{error}"
        );
    }
}

#[test]
fn the_manuals_examples_load_and_its_list_has_the_defaults() {
    let folder = tempfile::tempdir().expect("a folder");
    let pages = Page::value_variants().iter().map(|page| page.text());
    let blocks = pages.flat_map(|text| text.split("```toml\n").skip(1));
    let blocks = blocks.filter_map(|text| text.split("```").next());
    let mut lists = 0;
    for block in blocks.filter(|block| block.contains("[rabbitmq]")) {
        let section = load(folder.path(), block, &[]).expect(block).rabbitmq;
        if block.contains("max_message_size") {
            let defaults = Some(config::RabbitMq::default());
            assert_eq!(format!("{section:?}"), format!("{defaults:?}"));
            lists += 1;
        }
    }
    assert_eq!(lists, 1);
}

/// Listens for TLS as `localhost`, demands a client certificate, and passes the rest to `broker`.
fn terminate_tls(authority: &Issued, broker: SocketAddr) -> u16 {
    let server = issue("localhost", Some(authority));
    let mut tls = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls()).unwrap();
    tls.set_certificate(&server.certificate).unwrap();
    tls.set_private_key(&server.key).unwrap();
    let trusted = authority.certificate.clone();
    tls.cert_store_mut().add_cert(trusted).unwrap();
    tls.set_verify(SslVerifyMode::PEER | SslVerifyMode::FAIL_IF_NO_PEER_CERT);
    let tls = tls.build();
    let listener = block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let port = listener.local_addr().unwrap().port();
    runtime().spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let mut stream = SslStream::new(Ssl::new(tls.context()).unwrap(), socket).unwrap();
            tokio::spawn(async move {
                if Pin::new(&mut stream).accept().await.is_ok() {
                    let mut plain = TcpStream::connect(broker).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut stream, &mut plain).await;
                }
            });
        }
    });
    port
}

#[test]
fn tls_verifies_both_sides_and_a_refused_login_shows_no_secret() {
    let (vhost, folder) = (Vhost::new(), tempfile::tempdir().expect("a folder"));
    let authority = issue("authority", None);
    let client = issue("client", Some(&authority));
    let port = terminate_tls(&authority, vhost.broker.address());
    let url = vhost.user("^$", "^$", "^$");
    let login = url["amqp://".len()..].split('@').next().unwrap();
    let (user, password) = login.split_once(':').unwrap();
    for (name, content) in [
        ("ca.pem", authority.pem()),
        ("other.pem", issue("other", None).pem()),
        ("client.pem", [client.pem(), client.key_pem()].concat()),
        ("password", format!("\u{feff}{password}\r\n").into_bytes()),
        ("wrong", format!("{password} \n").into_bytes()),
    ] {
        fs::write(folder.path().join(name), content).expect("write a file");
    }
    let attempt = |host: &str, ca: &str, identity: &str, password_file: &str| {
        let text = format!(
            "[rabbitmq]\nurl = \"amqps://{user}@{host}:{port}/{}\"\nca_file = {ca:?}\n\
             cert_file = {identity:?}\nkey_file = {identity:?}\npassword_file = {password_file:?}",
            vhost.name
        );
        let section = load(folder.path(), &text, &[]).unwrap().rabbitmq.unwrap();
        block_on(async {
            connect(&section, "test", 0).await?.close().await;
            Ok::<_, walpost::sink::rabbitmq::connect::ConnectError>(())
        })
    };
    attempt("localhost", "ca.pem", "client.pem", "password").unwrap();
    for (host, ca, identity, file, words) in [
        ("127.0.0.1", "ca.pem", "client.pem", "password", "mismatch"),
        (
            "localhost",
            "other.pem",
            "client.pem",
            "password",
            "not accepted",
        ),
        ("localhost", "ca.pem", "", "password", "cert_file"),
        (
            "localhost",
            "ca.pem",
            "client.pem",
            "wrong",
            "ends with a blank",
        ),
        (
            "localhost",
            "password",
            "client.pem",
            "password",
            "no certificate",
        ),
    ] {
        let reason = attempt(host, ca, identity, file).unwrap_err().reason;
        assert!(
            reason.contains(words) && !reason.contains(password),
            "{reason}"
        );
    }
}

#[test]
fn an_idle_publisher_and_a_standby_name_a_silent_broker() {
    let scene = Scene::rabbitmq();
    let proxy = Proxy::new(scene.vhost().broker.address());
    let mut walpost = scene.ready(1);
    walpost.set("rabbitmq.url", scene.vhost().url_at(&proxy.address()));
    crate::sinks::brokers::assert_silence_is_named(&scene, &walpost, &proxy);
}

#[test]
fn a_silent_or_lost_host_is_replaced_by_the_next_one_without_loss() {
    let scene = Scene::rabbitmq();
    let vhost = scene.vhost();
    let [first, second] = [(); 2].map(|()| Proxy::new(vhost.broker.address()));
    let hosts = format!("{},{}", first.address(), second.address());
    let mut walpost = scene.ready(1);
    walpost
        .set("rabbitmq.url", vhost.url_at(&hosts))
        .set("rabbitmq.heartbeat", "1s");
    // Otherwise a slow login or a late heartbeat leads to the second host too early.
    second.refuse();
    let mut run = scene.started(&walpost);
    let write = || {
        for key in ["a", "b", "c"] {
            scene.sql.run(&scene.rows(key, 20, 0));
        }
    };
    write();
    scene.wait_records(60);
    first.swallow();
    second.forward();
    write();
    run.wait_says("no heartbeat", 60);
    scene.wait_records(120);
    first.forward();
    write();
    second.refuse();
    scene.judge(180);
    run.stop(0);
}

#[test]
fn the_next_host_is_tried_before_a_silent_one_times_out() {
    let (vhost, folder) = (Vhost::new(), tempfile::tempdir().expect("a folder"));
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hosts = format!(
        "{},{}",
        silent.local_addr().unwrap(),
        vhost.broker.address()
    );
    let text = format!("[rabbitmq]\nurl = {:?}", vhost.url_at(&hosts));
    let section = load(folder.path(), &text, &[]).unwrap().rabbitmq.unwrap();
    block_on(async {
        let limit = std::time::Duration::from_secs(9);
        let connected = tokio::time::timeout(limit, connect(&section, "test", 0)).await;
        let client = connected.expect("before the first host's 10 s").unwrap();
        assert_eq!(client.host_index(), 1);
        client.close().await;
    });
}
