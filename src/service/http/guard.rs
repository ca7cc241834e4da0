//! Changes and payloads over HTTP need the token of `http.admin_token_file`. The client's address
//! proves nothing: other users, sidecars, port forwards and proxies connect from loopback too.
//! A page of another site must not reach it through the operator's browser: a browser names the
//! page's site in `Origin`, and the name that it looked up in `Host`, which after a rebinding of that
//! name is not ours. A server on loopback has no other protection from such a page, so there reads check `Host` too.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use axum::http::{
    HeaderMap, StatusCode,
    header::{AUTHORIZATION, HOST, ORIGIN},
};

use crate::{
    base::error::{Exit, Stop},
    config,
    dead_letters::operator::Actor,
    os::text_file,
    stop,
};

/// A request that is not allowed: the answer's code, and why.
#[derive(Debug, PartialEq, Eq)]
pub struct Forbidden(pub StatusCode, pub String);

const FOREIGN_HOST: &str = "header Host is not an address or name of this process: use its IP address, the name of its machine, localhost, \
    or a name of a private network, such as walpost.ns.svc. A proxy must send walpost's address as Host; with nginx, remove \
    `proxy_set_header Host`";

/// The shortest time between two warnings about refused requests.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Characters of a user's name that the audit log keeps.
const LONGEST_USER: usize = 256;

#[derive(Clone)]
pub struct Guard {
    /// The host of `http.listen`, which may be a name.
    listen: String,
    /// This machine's name.
    machine: Option<String>,
    token_file: Option<PathBuf>,
    /// `http.user_header`.
    user_header: String,
    logged_at: Arc<Mutex<Option<Instant>>>,
}

impl Guard {
    /// A token file that cannot be used ends the start.
    pub fn new(config: &config::Http) -> Result<Guard, Stop> {
        let guard = Guard {
            listen: host(&config.listen).to_owned(),
            machine: whoami::hostname().ok(),
            token_file: config.admin_token_file.clone(),
            user_header: config.user_header.clone(),
            logged_at: Arc::default(),
        };
        guard.token().map_err(|why| stop!(Exit::Usage, "{why}"))?;
        Ok(guard)
    }

    /// The file's first line, read each time: a new token needs no restart.
    fn token(&self) -> Result<Option<String>, String> {
        let Some(file) = &self.token_file else {
            return Ok(None);
        };
        let name = file.display();
        let text = text_file::read_secret(file, "http.admin_token_file")
            .map_err(|error| format!("{error:#}"))?;
        match text_file::first_line(&text).trim() {
            "" => Err(format!(
                "http.admin_token_file {name} has no token in its first line"
            )),
            token => Ok(Some(token.to_owned())),
        }
    }

    /// A refused request may be told of now.
    pub fn is_time_to_log(&self) -> bool {
        let mut logged_at = self
            .logged_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let is_time = logged_at.is_none_or(|at| at.elapsed() >= LOG_EVERY);
        if is_time {
            *logged_at = Some(Instant::now());
        }
        is_time
    }

    pub fn allow(&self, headers: &HeaderMap) -> Result<(), Forbidden> {
        let forbidden = |why: String| Err(Forbidden(StatusCode::FORBIDDEN, why));
        let token = self.token();
        let token = token.map_err(|why| {
            tracing::warn!("{why}");
            let why = "http.admin_token_file cannot be used; the log says why";
            Forbidden(StatusCode::INTERNAL_SERVER_ERROR, why.into())
        })?;
        let Some(token) = token else {
            return forbidden(
                "changes and payloads over HTTP need a token, also from the same machine: write one into a file and set \
                 http.admin_token_file to it, or use `walpost dead-letters`"
                    .into(),
            );
        };
        self.check_site(headers)
            .or_else(|why| forbidden(why.into()))?;
        if has_token(headers, &token) {
            return Ok(());
        }
        Err(Forbidden(
            StatusCode::UNAUTHORIZED,
            "send the token of http.admin_token_file: Authorization: Bearer TOKEN".into(),
        ))
    }

    /// Refuses a read under a name that an outsider can point at this machine. A client without `Host` is no browser.
    pub fn allow_read(&self, headers: &HeaderMap) -> Result<(), Forbidden> {
        let mut hosts = headers.get_all(HOST).iter();
        if hosts.all(|host| host.to_str().is_ok_and(|host| self.is_ours(host))) {
            return Ok(());
        }
        Err(Forbidden(StatusCode::FORBIDDEN, FOREIGN_HOST.into()))
    }

    /// Returns what this request lacks for a change, as `/api/access` names it.
    pub fn needs(&self, headers: &HeaderMap) -> Option<&'static str> {
        if self.check_site(headers).is_err() {
            return Some("host name");
        }
        let token = self.token().ok().flatten();
        let is_allowed = token.is_some_and(|token| has_token(headers, &token));
        (!is_allowed).then_some("token")
    }

    pub fn has_token_file(&self) -> bool {
        self.token_file.is_some()
    }

    /// Returns the origin of a request that was allowed. Without the token any client could claim
    /// to be any user.
    pub fn actor(&self, headers: &HeaderMap, client: SocketAddr) -> Actor {
        // A proxy that appends its header leaves the client's own before it.
        let user = headers.get_all(&self.user_header).iter().next_back();
        let user = user.map(|user| String::from_utf8_lossy(user.as_bytes()));
        let user = user.map(|user| user.trim().chars().take(LONGEST_USER).collect::<String>());
        Actor {
            asked_at: std::time::Instant::now(),
            address: client.ip().to_string(),
            user: user.filter(|user| !user.is_empty()),
        }
    }

    fn check_site(&self, headers: &HeaderMap) -> Result<(), &'static str> {
        let named = one(headers, HOST.as_str());
        let Some(named) = named.filter(|named| self.is_ours(named)) else {
            return Err(FOREIGN_HOST);
        };
        for origin in headers.get_all(ORIGIN) {
            let own = |scheme: &str| {
                let origin = origin.to_str().ok()?.strip_prefix(scheme)?;
                origin.eq_ignore_ascii_case(named).then_some(())
            };
            if own("http://").or_else(|| own("https://")).is_none() {
                return Err("header Origin names another site");
            }
        }
        let mut sites = headers.get_all("sec-fetch-site").iter();
        if sites.any(|site| site == "cross-site" || site == "same-site") {
            return Err("header Sec-Fetch-Site says that the request is of another site");
        }
        Ok(())
    }

    /// An address, or a name that no outsider can point at this machine. A Service finds a container
    /// by a name that the container doesn't know, so every name of a private network counts.
    fn is_ours(&self, named: &str) -> bool {
        let name = host(named);
        let machine = self.machine.as_deref().unwrap_or_default();
        let is_own = [self.listen.as_str(), machine]
            .iter()
            .any(|ours| !ours.is_empty() && name.eq_ignore_ascii_case(ours));
        is_own || name.parse::<IpAddr>().is_ok() || is_private(name)
    }
}

/// A name that public DNS never assigns: of one label, as Docker's and a namespace's own, of a
/// Kubernetes Service, or of a top-level domain that is set aside (RFC 6761 and 6762, and ICANN's `.internal`).
fn is_private(name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    let legal = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    let is_name = |name: &str| {
        name.split('.')
            .all(|l| !l.is_empty() && l.bytes().all(legal))
    };
    let parent = name.rsplit_once('.').map(|(_, last)| last);
    let is_aside = |last: &str| {
        let aside = ["svc", "internal", "local", "localhost"];
        aside.iter().any(|one| last.eq_ignore_ascii_case(one))
    };
    is_name(name) && parent.is_none_or(is_aside)
}

/// Without the port and the brackets of an IPv6 address.
fn host(address: &str) -> &str {
    let host = match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) && !host.ends_with(':') => {
            match host.contains(':') && !host.ends_with(']') {
                // The end of an IPv6 address without brackets.
                true => address,
                false => host,
            }
        }
        _ => address,
    };
    host.strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host)
}

/// The header's value, if it is there exactly once.
fn one<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let mut values = headers.get_all(name).iter();
    let value = values.next()?.to_str().ok()?;
    values.next().is_none().then_some(value)
}

fn has_token(headers: &HeaderMap, token: &str) -> bool {
    let given = one(headers, AUTHORIZATION.as_str()).and_then(bearer);
    given.is_some_and(|given| same(given, token))
}

fn bearer(header: &str) -> Option<&str> {
    let (scheme, token) = header.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Takes the same time whatever is given: neither how much of it is right nor its length shows.
fn same(given: &str, token: &str) -> bool {
    let digest = |text: &str| openssl::sha::sha256(text.as_bytes());
    openssl::memcmp::eq(&digest(given), &digest(token))
}

#[cfg(test)]
mod tests;
