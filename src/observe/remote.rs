//! Asks a running walpost for its state, at `http.listen`.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use anyhow::Context as _;
use hyper::{Request, header::HOST};
use serde::de::DeserializeOwned;
use tokio::{net::lookup_host, time::timeout};

use super::status::PublisherPart;
use crate::{
    config::Config,
    net::http_client,
    postgres::slot::facts::{Names, SlotFacts},
};

/// A publisher that has not answered by then counts as none.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest answer that is read from whatever listens at `http.listen`.
const LONGEST_ANSWER: usize = 1 << 20;

/// What the publisher of this slot says at `http.listen`; `None` without an answer.
pub async fn publisher(listen: &str, names: &Names, facts: &SlotFacts) -> Option<PublisherPart> {
    let answer = timeout(ASK_TIMEOUT, ask(listen)).await.ok()?;
    let answer = answer
        .inspect_err(|error| tracing::debug!("no publisher answers at http.listen: {error:#}"));
    PublisherPart::from_answer(answer.ok()?, names, facts)
}

/// Returns whether the standby at `http.listen` could take the publisher's place.
pub async fn is_healthy_standby(listen: &str) -> bool {
    let answer = timeout(ASK_TIMEOUT, get(listen, "/ready?standby=ok")).await;
    matches!(answer, Ok(Ok(_)))
}

/// `/api/status` of this consumer's process, if one answers at `http.listen`.
pub async fn ask_process(config: &Config, name: &str) -> Option<serde_json::Value> {
    let answer = timeout(ASK_TIMEOUT, ask::<serde_json::Value>(&config.http.listen)).await;
    let answer = answer.ok()?.ok()?;
    let several = answer["consumers"].as_array().into_iter().flatten();
    several
        .chain([&answer])
        .find(|one| one["consumer"] == name)
        .cloned()
}

/// `GET /api/status` of the process that listens at `http.listen`.
pub async fn ask<T: DeserializeOwned>(listen: &str) -> anyhow::Result<T> {
    Ok(serde_json::from_str(&get(listen, "/api/status").await?)?)
}

/// The body of an answer with status 200.
pub async fn get(listen: &str, path: &str) -> anyhow::Result<String> {
    let address = lookup_host(listen).await?.next().context("no address")?;
    let request = Request::get(format!("http://{}{path}", reachable(address)));
    let request = request.header(HOST, listen).body(Default::default())?;
    let client = http_client::Client::new(http_client::ClientSettings::default());
    let answer = client.send(request, LONGEST_ANSWER).await?;
    anyhow::ensure!(answer.status == 200, "answered {}", answer.status);
    Ok(String::from_utf8(answer.body?.into())?)
}

/// A wildcard is an address to listen on, not one to connect to.
fn reachable(mut address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    address
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;
    use crate::{
        observe::status::{StatusObject, object},
        postgres::slot::facts::tests::{facts, names},
    };

    /// What `ask` makes of an answer.
    async fn answered(answer: String) -> anyhow::Result<StatusObject> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let asked = tokio::spawn(async move { ask(&address).await });
        let (mut stream, _) = listener.accept().await?;
        let read = stream.read(&mut [0; 512]).await?;
        assert!(read > 0);
        stream.write_all(answer.as_bytes()).await?;
        drop(stream);
        asked.await?
    }

    #[tokio::test]
    async fn only_a_status_object_is_an_answer() {
        let object = object(&names(), Some(&facts()), None, None);
        let body = serde_json::to_string(&object).unwrap();
        let good = answered(format!("HTTP/1.0 200 OK\r\n\r\n{body}"))
            .await
            .unwrap();
        assert_eq!(good.confirmed_lag_bytes, Some(256));
        for bad in [
            "HTTP/1.0 404 Not Found\r\n\r\n",
            "HTTP/1.0 200 OK\r\n\r\n{}",
            "SSH-2.0-x\r\n",
            "",
        ] {
            assert!(answered(bad.into()).await.is_err(), "{bad}");
        }
    }

    #[test]
    fn a_wildcard_is_reached_on_this_machine() {
        for (listen, reached) in [
            ("0.0.0.0:1", "127.0.0.1:1"),
            ("[::]:1", "[::1]:1"),
            ("10.0.0.1:1", "10.0.0.1:1"),
        ] {
            assert_eq!(reachable(listen.parse().unwrap()), reached.parse().unwrap());
        }
    }
}
