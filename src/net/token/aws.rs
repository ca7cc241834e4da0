//! Tokens for Amazon MSK and RDS. Each is a URL that is signed here; making one needs no request.
//! <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_sigv-create-signed-request.html>

mod credentials;
mod system;

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use hyper::Request;
use jiff::Timestamp;
use percent_encoding::utf8_percent_encode;
use reqsign_aws_v4::{Credential, EMPTY_STRING_SHA256, PayloadHash, RequestSigner};
use reqsign_core::{Context, OsEnv, SignRequest as _};

use self::system::System;
use super::Token;
use crate::{base::uri::RESERVED, os::env::Secret};

/// The longest that both services accept.
const LIFETIME: Duration = Duration::from_secs(900);

/// Whether the text has the form of `eu-central-1`.
pub fn is_region(text: &str) -> bool {
    let is_allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
    text.bytes().all(is_allowed)
        && text.contains('-')
        && text.ends_with(|c: char| c.is_ascii_digit())
}

pub(super) async fn msk_token(region: &str) -> anyhow::Result<Token> {
    let credential = credentials::find(OsEnv).await?;
    Signing::new(&credential, region, Timestamp::now())
        .msk()
        .await
}

pub(super) async fn rds_token(
    region: &str,
    host: &str,
    port: u16,
    user: &str,
) -> anyhow::Result<Secret> {
    let credential = credentials::find(OsEnv).await?;
    Signing::new(&credential, region, Timestamp::now())
        .rds(host, port, user)
        .await
}

struct Signing<'a> {
    credential: &'a Credential,
    region: &'a str,
    time: Timestamp,
}

impl<'a> Signing<'a> {
    fn new(credential: &'a Credential, region: &'a str, time: Timestamp) -> Self {
        Signing {
            credential,
            region,
            time,
        }
    }

    async fn msk(&self) -> anyhow::Result<Token> {
        let host = format!("kafka.{}.amazonaws.com", self.region);
        let url = format!("https://{host}/?Action=kafka-cluster%3AConnect");
        let url = self.sign("kafka-cluster", &url).await?;
        // The user agent is not signed.
        let version = env!("CARGO_PKG_VERSION");
        let url = format!("{url}&User-Agent=walpost%2F{version}");
        // A signature ends with the credentials that made it.
        let end = self.time.as_second() + LIFETIME.as_secs() as i64;
        let credential_end = self.credential.expires_in.map(|at| at.as_second());
        let end = credential_end.map_or(end, |at| at.min(end));
        Ok(Token {
            text: Secret::new(URL_SAFE_NO_PAD.encode(url)),
            expires: Some(Timestamp::from_second(end)?),
        })
    }

    async fn rds(&self, host: &str, port: u16, user: &str) -> anyhow::Result<Secret> {
        let host = host.to_ascii_lowercase();
        let user = utf8_percent_encode(user, RESERVED);
        let url = format!("https://{host}:{port}/?Action=connect&DBUser={user}");
        let url = self.sign("rds-db", &url).await?;
        Ok(Secret::new(url.trim_start_matches("https://")))
    }

    /// Returns the URL with the signature of a GET request in its query.
    async fn sign(&self, service: &str, url: &str) -> anyhow::Result<String> {
        let request = Request::get(url).extension(PayloadHash::new(EMPTY_STRING_SHA256)?);
        let (mut request, ()) = request.body(())?.into_parts();
        // reqsign refuses credentials that expire before the signature does. AWS accepts both until then.
        let credential = Credential {
            expires_in: None,
            ..self.credential.clone()
        };
        let time = reqsign_core::time::Timestamp::from_second(self.time.as_second())?;
        let context = Context::new().with_crypto(System);
        RequestSigner::new(service, self.region)
            .with_time(time)
            .sign_request(&context, &mut request, Some(&credential), Some(LIFETIME))
            .await?;
        Ok(request.uri.to_string())
    }
}

/// The expected values are the output of boto3 1.45.8 (`generate_db_auth_token`) and of
/// aws-msk-iam-sasl-signer-python 1.0.2, for the same keys and time. Both put the session token
/// last, which does not change the signature.
#[cfg(test)]
mod tests {
    use super::*;

    const SESSION: &str = "session/token+with=signs";

    fn credential(session: Option<&str>) -> Credential {
        Credential {
            access_key_id: "AKIDEXAMPLE".into(),
            secret_access_key: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".into(),
            session_token: session.map(String::from),
            expires_in: None,
        }
    }

    fn signing(credential: &Credential) -> Signing<'_> {
        let time = "2026-01-02T03:04:05Z".parse().unwrap();
        Signing::new(credential, "eu-central-1", time)
    }

    fn query(service: &str, session: Option<&str>, signature: &str) -> String {
        let session = session.map_or(
            "",
            |_| "&X-Amz-Security-Token=session%2Ftoken%2Bwith%3Dsigns",
        );
        format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256\
             &X-Amz-Credential=AKIDEXAMPLE%2F20260102%2Feu-central-1%2F{service}%2Faws4_request\
             &X-Amz-Date=20260102T030405Z&X-Amz-Expires=900{session}\
             &X-Amz-SignedHeaders=host&X-Amz-Signature={signature}"
        )
    }

    #[tokio::test]
    async fn a_token_for_msk_equals_that_of_the_python_signer() {
        let plain = "00629abe90095b91c1a9e460b67a01a8e4e7499b99f571276b99dd9258dd65e5";
        let temporary = "a827343d21d4ceccdea8feaa8dd24646e3519b8a580683aa3dfb5dcd83a66e72";
        for (session, signature) in [(None, plain), (Some(SESSION), temporary)] {
            let token = signing(&credential(session)).msk().await.unwrap();
            let url = URL_SAFE_NO_PAD.decode(token.text.reveal()).unwrap();
            let expected = format!(
                "https://kafka.eu-central-1.amazonaws.com/?Action=kafka-cluster%3AConnect&{}&User-Agent=walpost%2F{}",
                query("kafka-cluster", session, signature),
                env!("CARGO_PKG_VERSION")
            );
            assert_eq!(String::from_utf8(url).unwrap(), expected);
            assert_eq!(token.expires.unwrap().as_millisecond(), 1_767_323_945_000);
        }
    }

    #[tokio::test]
    async fn a_token_for_rds_equals_that_of_boto3() {
        let plain = "4f649e5d82d56b60075bde64e3d985d2626b683eacec9df71d126d6883794109";
        let temporary = "687a809e21648bdb1450e76636f461c88ebc0b10fc8e40c7826c8c23e70c99f2";
        let host = "app.abc.eu-central-1.rds.amazonaws.com";
        for (session, signature) in [(None, plain), (Some(SESSION), temporary)] {
            let token = signing(&credential(session))
                .rds(host, 5432, "wal post@é~")
                .await;
            let expected = format!(
                "{host}:5432/?Action=connect&DBUser=wal%20post%40%C3%A9~&{}",
                query("rds-db", session, signature)
            );
            assert_eq!(token.unwrap().reveal(), expected);
        }
    }

    #[tokio::test]
    async fn a_token_for_msk_ends_with_its_credentials() {
        let end = "2026-01-02T03:05:00Z";
        let mut credential = credential(Some(SESSION));
        credential.expires_in = Some(end.parse().unwrap());
        let token = signing(&credential).msk().await.unwrap();
        assert_eq!(token.expires, Some(end.parse().unwrap()));
    }
}
