//! Sends the start-up packet of a replication connection, and authenticates with a password in clear
//! text, with MD5 or with SCRAM.
//!
//! This file answers whichever method the server requests. The socket below it refuses the methods that
//! the connection string forbids: see [`crate::postgres::client::authentication`].

use anyhow::anyhow;
use postgres_protocol::{
    authentication::{
        md5_hash,
        sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256},
    },
    message::{
        backend::{AUTHENTICATION_TAG, ERROR_RESPONSE_TAG, NOTICE_RESPONSE_TAG},
        frontend,
    },
};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    failure::{server_error, transient, unexpected},
    framed::Framed,
};
use crate::{base::error::Failure, core::wal::pgoutput::bytes::Reader};

// The kinds of the server's Authentication message.
const OK: u32 = 0;
const CLEARTEXT_PASSWORD: u32 = 3;
const MD5_PASSWORD: u32 = 5;
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
const SASL_FINAL: u32 = 12;

/// What a connection needs to log in.
pub struct Login<'a> {
    /// The parameters of the start-up packet, other than `user` and `replication`.
    pub parameters: &'a [(String, String)],
    pub user: &'a str,
    pub password: Option<&'a str>,
    /// The digest of the server's certificate for `tls-server-end-point`, if the connection has one.
    pub channel_binding: Option<Vec<u8>>,
}

impl Login<'_> {
    fn password(&self) -> Result<&[u8], Failure> {
        self.password.map(str::as_bytes).ok_or_else(|| {
            transient(anyhow!(
                "the server asks for a password, but none is configured"
            ))
        })
    }

    /// Chooses among the SASL mechanisms that the server offers, each of which ends with a zero byte.
    fn scram_mechanism(&self, offered: &[u8]) -> (&'static str, ChannelBinding) {
        let mut offered = offered.split(|byte| *byte == 0);
        let offers_binding = offered.any(|name| name == SCRAM_SHA_256_PLUS.as_bytes());
        match &self.channel_binding {
            Some(digest) if offers_binding => (
                SCRAM_SHA_256_PLUS,
                ChannelBinding::tls_server_end_point(digest.clone()),
            ),
            // This says that the client could have bound the channel. A server that did offer binding
            // would conclude that an attacker has hidden its offer.
            Some(_) => (SCRAM_SHA_256, ChannelBinding::unrequested()),
            None => (SCRAM_SHA_256, ChannelBinding::unsupported()),
        }
    }
}

/// Sends the start-up packet, and answers the server's requests until it accepts the login.
pub async fn log_in<S: AsyncRead + AsyncWrite + Unpin>(
    framed: &mut Framed<S>,
    login: &Login<'_>,
) -> Result<(), Failure> {
    let fixed = [("user", login.user), ("replication", "database")];
    let given = login.parameters.iter();
    let given = given.map(|(name, value)| (name.as_str(), value.as_str()));
    frontend::startup_message(fixed.into_iter().chain(given), framed.outgoing())
        .map_err(transient)?;
    let mut scram: Option<ScramSha256> = None;
    loop {
        let (tag, body) = framed.send_and_receive().await?;
        match tag {
            AUTHENTICATION_TAG => {}
            ERROR_RESPONSE_TAG => return Err(server_error(&body)),
            NOTICE_RESPONSE_TAG => continue,
            tag => return Err(unexpected(tag, "log-in")),
        }
        let mut request = Reader::new("Authentication", &body);
        let reply = framed.outgoing();
        match request.u32().map_err(transient)? {
            OK => return Ok(()),
            CLEARTEXT_PASSWORD => {
                frontend::password_message(login.password()?, reply).map_err(transient)?;
            }
            MD5_PASSWORD => {
                let salt = request.take(4).map_err(transient)?;
                let salt = salt.try_into().expect("four bytes");
                let hash = md5_hash(login.user.as_bytes(), login.password()?, salt);
                frontend::password_message(hash.as_bytes(), reply).map_err(transient)?;
            }
            SASL => {
                let (mechanism, binding) = login.scram_mechanism(request.rest());
                let exchange = ScramSha256::new(login.password()?, binding);
                frontend::sasl_initial_response(mechanism, exchange.message(), reply)
                    .map_err(transient)?;
                scram = Some(exchange);
            }
            SASL_CONTINUE => {
                let exchange = scram.as_mut().ok_or_else(|| unexpected(tag, "log-in"))?;
                exchange.update(request.rest()).map_err(transient)?;
                frontend::sasl_response(exchange.message(), reply).map_err(transient)?;
            }
            SASL_FINAL => {
                let exchange = scram.as_mut().ok_or_else(|| unexpected(tag, "log-in"))?;
                // This verifies the server's proof that it has the password too.
                exchange.finish(request.rest()).map_err(transient)?;
            }
            kind => {
                return Err(transient(anyhow!(
                    "the server asks for authentication method {kind}; use scram-sha-256 in pg_hba.conf"
                )));
            }
        }
    }
}
