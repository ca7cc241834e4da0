//! `[registry]`: a schema registry with Confluent's API.

use std::{path::PathBuf, time::Duration};

use hyper::Uri;
use serde::{Deserialize, Deserializer, de::Error as _};

use super::{Consumer, Outbox, Problem, http_client, schemas::Decode, token::at_most_one, units};
use crate::{
    codec,
    net::{http_client::ClientSettings, tls::TlsFiles},
    os::env::Secret,
};

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Registry {
    /// May have a path. Empty: there is no registry.
    pub url: String,
    pub username: String,
    #[serde(deserialize_with = "secret")]
    pub password: Option<Secret>,
    /// A file whose first line is the password, read again for each request.
    #[serde(deserialize_with = "units::path_or_empty")]
    pub password_file: Option<PathBuf>,
    /// A bearer token, instead of user and password.
    #[serde(deserialize_with = "secret")]
    pub token: Option<Secret>,
    #[serde(deserialize_with = "units::path_or_empty")]
    pub token_file: Option<PathBuf>,
    /// Certificates in PEM that are trusted instead of the system's.
    #[serde(deserialize_with = "units::path_or_empty")]
    pub ca_file: Option<PathBuf>,
    /// A client certificate and its key, in PEM.
    #[serde(deserialize_with = "units::path_or_empty")]
    pub cert_file: Option<PathBuf>,
    #[serde(deserialize_with = "units::path_or_empty")]
    pub key_file: Option<PathBuf>,
    /// A URL, or `environment`.
    #[serde(deserialize_with = "secret")]
    pub proxy: Option<Secret>,
    /// Of one request.
    #[serde(deserialize_with = "units::duration")]
    pub timeout: Duration,
    /// The interval at which a cached schema is looked up again, also in a folder.
    #[serde(deserialize_with = "units::duration")]
    pub refresh: Duration,
}

impl Default for Registry {
    fn default() -> Self {
        Registry {
            url: String::new(),
            username: String::new(),
            password: None,
            password_file: None,
            token: None,
            token_file: None,
            ca_file: None,
            cert_file: None,
            key_file: None,
            proxy: None,
            timeout: Duration::from_secs(10),
            refresh: Duration::from_secs(60),
        }
    }
}

impl Registry {
    pub fn is_set(&self) -> bool {
        !self.url.is_empty()
    }

    pub fn has_login(&self) -> bool {
        !self.username.is_empty() || self.token.is_some() || self.token_file.is_some()
    }

    pub fn client_settings(&self) -> ClientSettings {
        let tls = TlsFiles {
            ca_file: self.ca_file.clone(),
            cert_file: self.cert_file.clone(),
            key_file: self.key_file.clone(),
        };
        ClientSettings {
            section: Some("registry"),
            proxy: self.proxy.clone(),
            tls,
            timeout: self.timeout,
            ..ClientSettings::default()
        }
    }

    pub(super) fn check(&self, outboxes: &[Outbox], consumers: &[Consumer]) -> Result<(), Problem> {
        let problem = |key: &str, why: &str| Err(Problem::new(format!("registry.{key}"), why));
        if self.refresh < Duration::from_secs(1) {
            return problem("refresh", "must be at least 1s");
        }
        if self.timeout.is_zero() {
            return problem("timeout", "must be longer than zero");
        }
        let has_password = self.password.is_some() || self.password_file.is_some();
        let client = self.client_settings();
        if !self.is_set() {
            if self.has_login() || has_password || http_client::set_keys(&client).count() > 0 {
                return problem("url", "is missing: set it, or remove [registry]");
            }
            return check_unused(outboxes, consumers);
        }
        if !codec::AVAILABLE {
            return problem("url", super::schemas::NO_FEATURE);
        }
        check_url(&self.url).map_err(|why| Problem::new("registry.url", why))?;
        http_client::check(&client, "registry", &self.url)?;
        at_most_one([
            ("registry.password", self.password.is_some()),
            ("registry.password_file", self.password_file.is_some()),
            ("registry.token", self.token.is_some()),
            ("registry.token_file", self.token_file.is_some()),
        ])?;
        if has_password == self.username.is_empty() {
            let why = "belongs with `password` or `password_file`: set both, or neither";
            return problem("username", why);
        }
        if self.username.contains(':') {
            let why = "cannot have a colon: put what follows it into `password`";
            return problem("username", why);
        }
        Ok(())
    }
}

/// Refuses the keys that need a registry.
fn check_unused(outboxes: &[Outbox], consumers: &[Consumer]) -> Result<(), Problem> {
    let why = "needs a schema registry: add `[registry]` with its `url`";
    if let Some(index) = outboxes.iter().position(|one| one.format.is_registered()) {
        return Err(Problem::new(format!("outbox.{index}.format"), why));
    }
    let decodes = |one: &Consumer| one.decode == Decode::KeyAndValue;
    match consumers.iter().position(decodes) {
        Some(index) => Err(Problem::new(format!("consumer.{index}.decode"), why)),
        None => Ok(()),
    }
}

/// An error leaves the URL out, which may contain a secret.
fn check_url(text: &str) -> Result<(), &'static str> {
    const FORM: &str = "write one URL, such as \"http://localhost:8081\", without a query";
    if text.contains('@') {
        return Err("cannot have a login: set `username`, and `password` or `password_file`");
    }
    let url: Uri = text.parse().map_err(|_| FORM)?;
    let (host, authority) = url.host().zip(url.authority()).ok_or(FORM)?;
    let has_bad_port = url.port().is_none() && authority.as_str() != host;
    if host.is_empty() || has_bad_port || text.contains([',', '?', '#']) {
        return Err(FORM);
    }
    match url.scheme_str() {
        Some("http" | "https") => Ok(()),
        _ => Err(FORM),
    }
}

/// Serde's own error would quote a password of digits.
fn secret<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Secret>, D::Error> {
    units::secret_or_empty(deserializer).map_err(|_| D::Error::custom("write it in quotes"))
}
