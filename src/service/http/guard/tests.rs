//! Requests of operators, of strangers, and of pages in operators' browsers.

use std::{fs, io::Write};

use super::*;

fn guard(token: Option<&str>) -> (Guard, Option<tempfile::NamedTempFile>) {
    let file = token.map(|token| {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "{token}").unwrap();
        file
    });
    let guard = Guard {
        listen: "outbox.example".into(),
        machine: Some("db-1.example".into()),
        token_file: file.as_ref().map(|file| file.path().to_owned()),
        user_header: String::new(),
        logged_at: Arc::default(),
    };
    (guard, file)
}

fn ask(guard: &Guard, headers: &[(&'static str, &str)]) -> Result<(), u16> {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        map.append(*name, value.parse().unwrap());
    }
    guard
        .allow(&map)
        .map_err(|Forbidden(code, _)| code.as_u16())
}

#[test]
fn without_a_token_file_nobody_is_let_in() {
    let (guard, _) = guard(None);
    let mut headers = HeaderMap::new();
    headers.insert(HOST, "localhost:9464".parse().unwrap());
    headers.insert(AUTHORIZATION, "Bearer ".parse().unwrap());
    let Forbidden(code, why) = guard.allow(&headers).unwrap_err();
    assert_eq!(code, StatusCode::FORBIDDEN);
    assert!(why.contains("http.admin_token_file"), "{why}");
}

#[test]
fn a_page_of_another_site_is_kept_out() {
    let (guard, _file) = guard(Some("s3cret"));
    let bearer = ("authorization", "Bearer s3cret");
    for host in [
        "localhost",
        "LOCALHOST:9464",
        "127.0.0.1:9464",
        "[::1]:9464",
        "192.0.2.1",
        "outbox.example:9464",
        "db-1.example:9464",
        "walpost:9464",
        "walpost.ns.svc:9464",
        "Walpost.ns.SVC",
        "walpost.ns.svc.cluster.local:9464",
        "walpost.ns.svc.cluster.local.:9464",
        "walpost.shop.internal",
        "walpost.localhost:9464",
    ] {
        assert_eq!(ask(&guard, &[("host", host), bearer]), Ok(()), "{host}");
        assert_eq!(ask(&guard, &[("host", host)]), Err(401), "{host}");
        let origin = format!("http://{host}");
        let own = [("host", host), ("origin", origin.as_str()), bearer];
        assert_eq!(ask(&guard, &own), Ok(()), "{origin}");
        let foreign = [("host", host), ("origin", "http://evil.svc"), bearer];
        assert_eq!(ask(&guard, &foreign), Err(403), "{host}");
    }
    for host in [
        "evil.example",
        "evil.example:9464",
        "localhost.evil.example",
        "127.0.0.1.evil.example",
        "",
        "[::1].evil.example",
        "walpost.ns.svc.evil.example",
        "evil.example.",
        ".svc",
        "a..svc",
        "evil.example/.svc",
        ".",
    ] {
        let rebound = [("host", host), bearer];
        assert_eq!(ask(&guard, &rebound), Err(403), "{host}");
    }
    for origin in [
        "http://evil.example",
        "null",
        "http://localhost:8000",
        "http://localhost:9464.evil.example",
        "ftp://localhost:9464",
        "",
    ] {
        let foreign = [("host", "localhost:9464"), ("origin", origin), bearer];
        assert_eq!(ask(&guard, &foreign), Err(403), "{origin}");
    }
    assert_eq!(ask(&guard, &[bearer]), Err(403), "no Host");
    let two = [("host", "localhost"), ("host", "evil.example"), bearer];
    assert_eq!(ask(&guard, &two), Err(403));
}

#[test]
fn the_token_is_compared_and_read_again_at_each_request() {
    let (guard, file) = guard(Some("s3cret"));
    let host = ("host", "192.0.2.1:80");
    for given in ["Bearer s3cret", "bearer  s3cret"] {
        let headers = [host, ("authorization", given)];
        assert_eq!(ask(&guard, &headers), Ok(()), "{given}");
    }
    for given in [
        "Bearer s3cre",
        "Bearer s3crett",
        "Bearer ",
        "Basic s3cret",
        "s3cret",
    ] {
        let headers = [host, ("authorization", given)];
        assert_eq!(ask(&guard, &headers), Err(401), "{given}");
    }
    let headers = [host, ("authorization", "Bearer n3w")];
    let file = file.unwrap();
    fs::write(file.path(), "\u{feff}n3w\r\nnot this\n").unwrap();
    assert_eq!(ask(&guard, &headers), Ok(()), "read again");
    file.close().unwrap();
    assert_eq!(ask(&guard, &headers), Err(500), "never open without it");
}

#[test]
fn a_token_file_that_cannot_be_used_ends_the_start() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut config = config::Http {
        admin_token_file: Some(file.path().to_owned()),
        ..config::Http::default()
    };
    let stop = Guard::new(&config).err().unwrap();
    assert_eq!(stop.exit, Exit::Usage);
    assert!(stop.to_string().contains("has no token"), "{stop}");
    config.admin_token_file = Some("/nowhere/token".into());
    let stop = Guard::new(&config).err().unwrap();
    let text = stop.to_string();
    assert!(
        text.contains("http.admin_token_file") && !text.contains("/nowhere/token"),
        "{stop}"
    );
}

#[test]
fn hosts_lose_their_port() {
    for (address, name) in [
        ("a:1", "a"),
        ("a", "a"),
        ("[::1]:9464", "::1"),
        ("[::1]", "::1"),
        ("::1", "::1"),
        ("127.0.0.1:5", "127.0.0.1"),
        ("", ""),
    ] {
        assert_eq!(host(address), name, "{address}");
    }
}
