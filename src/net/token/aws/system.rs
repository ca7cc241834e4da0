//! Files, commands, HTTP and hashes for reqsign, which has none of its own. The caller limits the time.

use std::{path::Path, pin::Pin, time::Duration};

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Request, Response, client::conn::http1::handshake, header::HOST};
use hyper_util::rt::TokioIo;
use openssl::{
    hash::MessageDigest,
    sha,
    ssl::{SslConnector, SslMethod},
};
use reqsign_core::{
    CommandExecute, CommandOutput, Error, FileRead, HttpSend, Result, crypto::CryptoProvider,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_openssl::SslStream;

use crate::net::token::{Command, MAX_BYTES, read_file};

/// Outside of EC2 nothing answers at the address of the instance metadata.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub struct System;

fn failed(error: anyhow::Error) -> Error {
    Error::unexpected(format!("{error:#}")).with_source(error)
}

impl FileRead for System {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        read_file(Path::new(path)).await.map_err(failed)
    }
}

impl CommandExecute for System {
    async fn command_execute(&self, program: &str, arguments: &[&str]) -> Result<CommandOutput> {
        let words = [&program].into_iter().chain(arguments);
        let command = Command::new(words.map(|word| (*word).to_owned()).collect());
        let command = command.context("no program").map_err(failed)?;
        Ok(CommandOutput {
            status: 0,
            stdout: command.output().await.map_err(failed)?,
            stderr: Vec::new(),
        })
    }
}

impl HttpSend for System {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        send(request).await.map_err(failed)
    }
}

async fn send(request: Request<Bytes>) -> anyhow::Result<Response<Bytes>> {
    let url = request.uri().clone();
    let authority = url.authority().context("no host in the URL")?;
    let is_tls = url.scheme_str() == Some("https");
    let host = authority.host().trim_matches(['[', ']']);
    let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    let mut request = request.map(Full::new);
    *request.uri_mut() = match url.query() {
        Some(query) => format!("{}?{query}", url.path()).parse()?,
        None => url.path().parse()?,
    };
    let name = authority.as_str().parse()?;
    request.headers_mut().entry(HOST).or_insert(name);

    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await;
    let stream = stream.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let stream = stream.with_context(|| format!("connect to {host}:{port}"))?;
    if !is_tls {
        return exchange(stream, request).await;
    }
    let connector = SslConnector::builder(SslMethod::tls_client())?.build();
    let ssl = connector.configure()?.into_ssl(host)?;
    let mut stream = SslStream::new(ssl, stream)?;
    let connected = Pin::new(&mut stream).connect().await;
    connected.with_context(|| format!("TLS with {host}:{port}"))?;
    exchange(stream, request).await
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<Response<Bytes>> {
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    // It ends when the sender and the response are dropped.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, MAX_BYTES).collect().await;
    let body = body.map_err(|error| anyhow!("read the response: {error}"))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}

impl CryptoProvider for System {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        Ok(sha::sha1(input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        Ok(sha::sha256(input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        hmac(MessageDigest::sha1(), key, input).map_err(failed)
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        hmac(MessageDigest::sha256(), key, input).map_err(failed)
    }
}

fn hmac<const N: usize>(hash: MessageDigest, key: &[u8], input: &[u8]) -> anyhow::Result<[u8; N]> {
    Ok(super::hmac(hash, key, input)?[..].try_into()?)
}
