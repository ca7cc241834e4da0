//! An HTTP handler or a registry in a company's network: behind tinyproxy, and behind nginx with client certificates.

use std::{fs, io::ErrorKind, net::TcpStream, path::Path, process::Command};

use super::{Shop, http::Receiver};
use crate::harness::{
    certificates::{Issued, issue},
    free_port, not_run,
    process::Process,
    until,
};

/// Returns `None` if the program is not installed.
fn start(command: &[&str], folder: &Path, settings: &str, port: u16) -> Option<Process> {
    let file = folder.join(format!("{}.conf", command[0]));
    fs::write(&file, settings).unwrap();
    let log = file.with_extension("log");
    let mut server = Command::new(command[0]);
    server.args(&command[1..]).arg("-c").arg(file);
    let process = match Process::start(&mut server, &log, &log, "KILL") {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            not_run(command[0]);
            return None;
        }
        started => started.unwrap(),
    };
    until(format_args!("it listens: see {log:?}"), 60, || {
        TcpStream::connect(("127.0.0.1", port)).ok()
    });
    Some(process)
}

fn tinyproxy(folder: &Path) -> Option<(Process, u16)> {
    let port = free_port();
    let settings = format!(
        "Port {port}\nListen 127.0.0.1\nMaxClients 50\nTimeout 600\nBasicAuth team sesame\n"
    );
    Some((start(&["tinyproxy", "-d"], folder, &settings, port)?, port))
}

/// It answers 204 to a client with a certificate of `ca.pem`, and 400 if it gets the proxy's login.
fn nginx(folder: &Path) -> Option<(Process, u16)> {
    let (port, at) = (free_port(), folder.display());
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = kinds
        .map(|it| format!("{it}_temp_path {at}/{it};"))
        .concat();
    let settings = format!(
        "daemon off; master_process off; pid {at}/nginx.pid; events {{}}
         http {{ access_log off; keepalive_timeout 0; {temporary}
           server {{ listen 127.0.0.1:{port} ssl; ssl_certificate {at}/server.pem; ssl_certificate_key {at}/server.pem;
             ssl_client_certificate {at}/ca.pem; ssl_verify_client on;
             if ($http_proxy_authorization) {{ return 400; }} return 204; }} }}"
    );
    Some((
        start(&["nginx", "-e", "stderr"], folder, &settings, port)?,
        port,
    ))
}

fn save(file: &Path, issued: &Issued) {
    fs::write(file, [issued.pem(), issued.key_pem()].concat()).unwrap();
}

fn wait_applied(shop: &Shop, events: i64) {
    until(format_args!("{events} events are settled"), 60, || {
        (shop.scene.sql.number("SELECT count(*) FROM walpost.inbox") == events).then_some(())
    });
    assert_eq!(shop.letters(), [""; 0]);
}

#[test]
fn a_tunnel_carries_a_client_certificate_that_is_replaced_without_a_restart() {
    let mut shop = Shop::new(1);
    let folder = shop.walpost.folder.clone();
    let authority = issue("authority", None);
    fs::write(folder.join("ca.pem"), authority.pem()).unwrap();
    save(
        &folder.join("server.pem"),
        &issue("localhost", Some(&authority)),
    );
    save(&folder.join("client.pem"), &issue("stranger", None));
    let Some(((_proxy, proxy), (_server, port))) = tinyproxy(&folder).zip(nginx(&folder)) else {
        return;
    };
    for (password, words) in [
        ("mistyped", "refuses the login"),
        ("sesame", "client certificate"),
    ] {
        shop.configure(&format!(
            "handler = 'http'\nurl = 'https://localhost:{port}/events'\nproxy = 'http://team:{password}@127.0.0.1:{proxy}'\n\
             ca_file = 'ca.pem'\ncert_file = 'client.pem'\nkey_file = 'client.pem'"
        ));
        let said = shop
            .walpost
            .command(&["check", "--json"])
            .json()
            .to_string();
        assert!(said.contains(words) && !said.contains(password), "{said}");
    }
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    run.wait_says("fails: ", 60);
    save(
        &folder.join("client.pem"),
        &issue("client", Some(&authority)),
    );
    wait_applied(&shop, 1);
    run.stop(0);
    let said = shop.walpost.command(&["check", "--json"]).json();
    let route = format!("can be reached through proxy 127.0.0.1:{proxy}");
    assert!(said.to_string().contains(&route), "{said}");
}

#[cfg(feature = "schemas")]
#[test]
fn the_registry_is_reached_through_a_tunnel_with_a_client_certificate() {
    let scene = crate::harness::Scene::new();
    let mut walpost = scene.ready(1);
    scene.insert("k", 1);
    let folder = walpost.folder.clone();
    let authority = issue("authority", None);
    fs::write(folder.join("ca.pem"), authority.pem()).unwrap();
    for (file, name) in [("server.pem", "localhost"), ("client.pem", "client")] {
        save(&folder.join(file), &issue(name, Some(&authority)));
    }
    save(&folder.join("stranger.pem"), &issue("stranger", None));
    let Some(((_proxy, proxy), (_server, port))) = tinyproxy(&folder).zip(nginx(&folder)) else {
        return;
    };
    for (password, certificate, words) in [
        ("mistyped", "client.pem", "refuses the login"),
        ("sesame", "stranger.pem", "client certificate"),
        (
            "sesame",
            "client.pem",
            "its answer is not that of a registry",
        ),
    ] {
        let proxy = format!("http://team:{password}@127.0.0.1:{proxy}");
        walpost
            .set("outbox.format", "avro")
            .set("registry.url", format!("https://localhost:{port}"))
            .set("registry.proxy", proxy)
            .set("registry.ca_file", "ca.pem")
            .set("registry.cert_file", certificate)
            .set("registry.key_file", certificate);
        let said = walpost.command(&["check", "--json"]).json().to_string();
        assert!(said.contains(words) && !said.contains(password), "{said}");
    }
}

#[test]
fn the_environments_proxy_is_used_on_request_and_its_refusal_is_an_outage() {
    let (receiver, url) = Receiver::start();
    let closed = format!(
        "handler = 'http'\nurl = 'http://127.0.0.1:{}/'",
        free_port()
    );
    let mut shop = Shop::with(1, &closed);
    let Some((_proxy, port)) = tinyproxy(&shop.walpost.folder) else {
        return;
    };
    (shop.walpost.environment("no_proxy", "other.test"))
        .environment("http_proxy", &format!("127.0.0.1:{port}"));
    let said = shop
        .walpost
        .command(&["check", "--json"])
        .json()
        .to_string();
    assert!(
        said.contains("http_proxy is set, but used only with `consumer.proxy"),
        "{said}"
    );

    shop.configure(&format!(
        "handler = 'http'\nurl = '{url}'\nproxy = 'environment'"
    ));
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    run.wait_says("answers 407", 60);
    run.stop(0);
    shop.walpost
        .environment("http_proxy", &format!("team:mistyped@127.0.0.1:{port}"));
    let said = shop
        .walpost
        .command(&["check", "--json"])
        .json()
        .to_string();
    assert!(
        said.contains(&format!("proxy 127.0.0.1:{port} answers 40")),
        "{said}"
    );
    shop.walpost.environment(
        "http_proxy",
        &format!("http://team:sesame@127.0.0.1:{port}/"),
    );
    let mut run = shop.consume();
    wait_applied(&shop, 1);
    run.stop(0);
    assert_eq!(receiver.events(), ["1"]);
}

#[test]
fn statements_are_prepared_again_after_their_result_type_has_changed() {
    let (_receiver, url) = Receiver::start();
    let shop = Shop::with(1, &format!("handler = 'http'\nurl = '{url}'\nworkers = 1"));
    shop.send("1", "a", "{}");
    let mut run = shop.consume();
    wait_applied(&shop, 1);
    (shop.scene.sql).run("ALTER TABLE walpost.inbox ALTER event_id TYPE text COLLATE \"C\"");
    shop.send("2", "a", "{}");
    wait_applied(&shop, 2);
    run.stop(0);
}
