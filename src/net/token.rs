//! Short-lived secrets for a login, and their sources: a file, a command, or a signature for AWS.
//! Imports neither Kafka nor PostgreSQL. No error contains a token or the output of a command.

pub mod aws;
mod command;
pub mod issuer;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, anyhow, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jiff::Timestamp;
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncReadExt as _},
    time::timeout,
};

pub use self::command::Command;
use crate::os::{env::Secret, text_file};

/// A source that takes longer counts as failed. It is below the 10 s that `check` and the monitor
/// allow for a connection, so that their errors name the source.
pub const TIMEOUT: Duration = Duration::from_secs(8);

/// Bytes of a file, of a command's output or of an HTTP response.
const MAX_BYTES: usize = 256 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub text: Secret,
    /// `None` if the token does not state it.
    pub expires: Option<Timestamp>,
}

/// The source of Kafka's tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    File(PathBuf),
    Command(Command),
    /// With the region.
    AwsMsk(String),
}

impl Source {
    /// Fetches a token that has not expired. An error names the key of the configuration.
    pub async fn fetch(&self) -> anyhow::Result<Token> {
        let token = in_time(async {
            let token = match self {
                Source::File(path) => {
                    let why = "cannot read it; give the path of a file that holds the token";
                    Token::parse(&read_file(path).await.context(why)?)?
                }
                Source::Command(command) => Token::parse(&command.output().await?)?,
                Source::AwsMsk(region) => aws::msk_token(region).await?,
            };
            match token.expires.filter(|at| *at <= Timestamp::now()) {
                Some(at) => Err(anyhow!("the token expired at {at:.0}")),
                None => Ok(token),
            }
        });
        token.await.with_context(|| self.name())
    }

    fn name(&self) -> String {
        match self {
            // Without the path, in whose place the token itself may stand.
            Source::File(_) => "kafka.token.file".into(),
            Source::Command(command) => format!("kafka.token.command {command}"),
            Source::AwsMsk(_) => "kafka.token.aws_msk".into(),
        }
    }
}

/// A source of PostgreSQL's password that is used again for each connection.
#[derive(Clone, Debug)]
pub enum PasswordSource {
    Command(Command),
    /// With the region.
    AwsIam(String),
}

impl PasswordSource {
    /// An error names the key of the configuration.
    pub async fn fetch(&self, host: &str, port: u16, user: &str) -> anyhow::Result<Secret> {
        let password = in_time(async {
            match self {
                PasswordSource::Command(command) => {
                    let output = text_file::decode(&command.output().await?)?;
                    let password = text_file::first_line(&output);
                    ensure!(!password.is_empty(), "no password in its first line");
                    ensure!(
                        !["{", "["].contains(&password)
                            && !password.starts_with("{\"")
                            && !password.starts_with("Bearer "),
                        "expected only the password: no JSON, no `Bearer`"
                    );
                    Ok(Secret::new(password))
                }
                PasswordSource::AwsIam(region) => aws::rds_token(region, host, port, user).await,
            }
        });
        password.await.with_context(|| self.name())
    }

    pub fn name(&self) -> String {
        match self {
            PasswordSource::Command(command) => format!("postgres.password_command {command}"),
            PasswordSource::AwsIam(_) => "postgres.aws_iam".into(),
        }
    }
}

impl Token {
    /// Takes one word, without the blanks and line ends around it.
    fn parse(bytes: &[u8]) -> anyhow::Result<Token> {
        let text = text_file::decode(bytes)?;
        let text = text.trim();
        ensure!(!text.is_empty(), "the token is empty");
        ensure!(
            text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.starts_with(['{', '"']),
            "expected only the token, on one line: no JSON, no quotes, no `Bearer`"
        );
        Ok(Token {
            expires: jwt_expiry(text),
            text: Secret::new(text),
        })
    }
}

/// Returns the claim `exp` if the text is a JWT. Verifying the signature is left to the broker.
fn jwt_expiry(text: &str) -> Option<Timestamp> {
    let claims = text.split('.').nth(1)?.trim_end_matches('=');
    let claims = URL_SAFE_NO_PAD.decode(claims).ok()?;
    let claims: serde_json::Value = serde_json::from_slice(&claims).ok()?;
    Timestamp::from_millisecond((claims["exp"].as_f64()? * 1000.0) as i64).ok()
}

async fn in_time<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let result = timeout(TIMEOUT, work).await;
    result.unwrap_or_else(|_| Err(anyhow!("no result within {} s", TIMEOUT.as_secs())))
}

async fn read_file(path: &Path) -> anyhow::Result<Vec<u8>> {
    read_bounded(File::open(path).await?).await
}

async fn read_bounded(from: impl AsyncRead + Unpin) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut from = from.take(MAX_BYTES as u64 + 1);
    from.read_to_end(&mut bytes).await?;
    ensure!(
        bytes.len() <= MAX_BYTES,
        "more than {} KiB",
        MAX_BYTES >> 10
    );
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn shell(script: &str) -> Command {
        Command::new(["sh", "-c", script].map(String::from).to_vec()).unwrap()
    }

    fn jwt(claims: &str) -> String {
        format!("e30.{}.", URL_SAFE_NO_PAD.encode(claims))
    }

    #[test]
    fn only_a_jwt_states_its_expiry() {
        let expiry = |text: &str| {
            let token = Token::parse(format!(" {text}\r\n").as_bytes()).unwrap();
            assert_eq!(token.text.reveal(), text);
            token.expires.map(Timestamp::as_millisecond)
        };
        assert_eq!(expiry(&jwt(r#"{"exp":1700}"#)), Some(1_700_000));
        assert_eq!(expiry(&jwt(r#"{"exp":1700.5}"#)), Some(1_700_500));
        for text in [&jwt("{}"), &jwt(r#"{"exp":1e99}"#), "ya29.a0Af", "opaque"] {
            assert_eq!(expiry(text), None, "{text}");
        }
    }

    #[tokio::test]
    async fn a_failing_source_is_named_without_its_output_or_arguments() {
        let expired = format!("echo {}", jwt(r#"{"exp":1}"#));
        for (script, cause) in [
            ("echo hunter2; echo hunter2 >&2; exit 3", "exit status: 3"),
            ("true hunter2", "the token is empty"),
            ("echo Bearer hunter2", "only the token"),
            (r#"echo '{"token":"hunter2"}'"#, "only the token"),
            ("yes hunter2", "more than 256 KiB"),
            (&expired, "expired at 1970-01-01T00:00:01Z"),
        ] {
            let source = Source::Command(shell(script));
            let error = format!("{:#}", source.fetch().await.unwrap_err());
            assert!(error.starts_with("kafka.token.command sh: "), "{error}");
            assert!(error.contains(cause), "{error}");
            assert!(!format!("{error} {source:?}").contains("hunter2"));
        }
    }

    #[tokio::test]
    async fn a_slip_gets_its_fix_and_shows_no_secret() {
        let folder = tempfile::tempdir().unwrap();
        let script = folder.path().join("script");
        std::fs::write(&script, "#!/bin/sh\r\n").unwrap();
        std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
        let program = |word: &str| Source::Command(Command::new(vec![word.into()]).unwrap());
        for (source, fix) in [
            (Source::File("hunter2".into()), "give the path"),
            (program("get hunter2"), "an element of its own"),
            (program("KEY=hunter2"), "an element of its own"),
            (program(script.to_str().unwrap()), "CRLF"),
            (program("./missing"), "absolute path"),
        ] {
            let error = format!("{:#}", source.fetch().await.unwrap_err());
            assert!(error.contains(fix) && !error.contains("hunter2"), "{error}");
        }
        let json = PasswordSource::Command(shell(r#"echo '{"token":"hunter2"}'"#));
        let error = format!("{:#}", json.fetch("db", 5432, "app").await.unwrap_err());
        assert!(error.ends_with("no JSON, no `Bearer`"), "{error}");
    }

    #[tokio::test]
    async fn an_abandoned_command_is_killed_with_its_children() {
        let folder = tempfile::tempdir().unwrap();
        let fifo = folder.path().join("fifo");
        let made = std::process::Command::new("mkfifo").arg(&fifo).status();
        assert!(made.unwrap().success());
        let command = shell(&format!("sleep 600 > {} & wait", fifo.display()));
        let mut reader = tokio::select! {
            opened = File::open(&fifo) => opened.unwrap(),
            output = command.output() => panic!("{output:?}"),
        };
        // The pipe ends when its only writer, the child, has ended.
        let end = timeout(TIMEOUT, reader.read(&mut [0])).await;
        assert_eq!(end.unwrap().unwrap(), 0);
    }
}
