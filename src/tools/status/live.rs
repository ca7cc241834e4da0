//! `walpost status --live`: the health check of an image that has no shell and no HTTP client.

use anyhow::{Context as _, anyhow};
use tokio::time::timeout;

use crate::{
    base::error::Exit,
    observe::remote::{ASK_TIMEOUT, get},
    stop,
};

/// Fails unless `/live` at `http.listen` answers. It asks no other server, so an outage of PostgreSQL or
/// Kafka does not get the container restarted.
pub async fn check_live(listen: &str) -> anyhow::Result<()> {
    if listen.is_empty() {
        let problem = "`status --live` asks the HTTP server of `run` or `consume`, which is switched off: set http.listen";
        return Err(stop!(Exit::Usage, "{problem}").into());
    }
    let answer = timeout(ASK_TIMEOUT, get(listen, "/live")).await;
    let seconds = ASK_TIMEOUT.as_secs();
    answer
        .unwrap_or_else(|_| Err(anyhow!("no answer within {seconds} s")))
        .with_context(|| format!("no live walpost at {listen} (http.listen)"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    async fn live_with(answer: &'static str) -> anyhow::Result<()> {
        let server = TcpListener::bind("127.0.0.1:0").await?;
        let listen = server.local_addr()?.to_string();
        let serve = async {
            let (mut client, _) = server.accept().await.expect("a client");
            let mut request = [0; 256];
            let length = client.read(&mut request).await.expect("a request");
            assert!(request[..length].starts_with(b"GET /live "));
            let written = client.write_all(answer.as_bytes()).await;
            written.expect("an answer");
        };
        tokio::join!(check_live(&listen), serve).0
    }

    #[tokio::test]
    async fn only_200_is_live() {
        let outcome = live_with("HTTP/1.0 200 OK\r\n\r\n").await;
        outcome.expect("live");
        for answer in ["HTTP/1.0 503 Service Unavailable\r\n\r\n", ""] {
            let error = live_with(answer).await.expect_err("not live");
            assert_eq!(Exit::of(&error), Exit::Error, "{error:#}");
        }
    }

    #[tokio::test]
    async fn without_an_http_server_the_key_is_named() {
        let error = check_live("").await.expect_err("nothing to ask");
        assert_eq!(Exit::of(&error), Exit::Usage);
        assert!(format!("{error:#}").contains("http.listen"), "{error:#}");
    }
}
