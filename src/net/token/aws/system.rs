//! Files, commands, HTTP and hashes for reqsign, which has none of its own. The caller limits the time.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response};
use openssl::{hash::MessageDigest, pkey::PKey, sha, sign::Signer};
use reqsign_core::{
    CommandExecute, CommandOutput, Error, FileRead, HttpSend, Result, crypto::CryptoProvider,
};

use crate::net::{
    http_client::{Client, ClientSettings},
    token::{Command, MAX_BYTES, read_file},
};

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
    let client = Client::new(ClientSettings {
        timeout: CONNECT_TIMEOUT,
        ..ClientSettings::default()
    });
    let answer = client.send(request.map(Full::new), MAX_BYTES).await?;
    let mut response = Response::new(answer.body.context("read the response")?);
    (*response.status_mut(), *response.headers_mut()) = (answer.status, answer.headers);
    Ok(response)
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
    let key = PKey::hmac(key)?;
    let digest = Signer::new(hash, &key)?.sign_oneshot_to_vec(input)?;
    Ok(digest[..].try_into()?)
}
