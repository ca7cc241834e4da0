//! The one HTTP client: HTTP/1.1, plain or with OpenSSL, directly or through a proxy, over connections
//! that are kept for 30 to 60 s. It follows no redirect. Callers limit the time of a request.
//!
//! It is made of `hyper-util`'s parts, because `reqwest` normalises a request's path and adds a header.
//!
//! The connector is our own, because the library's divides the time to connect among a name's addresses.

mod connector;
mod spares;
mod tcp;
#[cfg(test)]
mod tests;

use std::{error::Error, future::pending, sync::Arc, time::Duration};

use anyhow::{anyhow, bail};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{
    HeaderMap, Request, StatusCode, Uri,
    body::Incoming,
    header::{CONTENT_LENGTH, PROXY_AUTHORIZATION, SERVER},
    http::Extensions,
};
use hyper_util::{
    client::legacy::{
        self,
        connect::{Connected, capture_connection},
    },
    rt::{TokioExecutor, TokioTimer},
};

use self::connector::{ConnectService, ConnectionHistory, Connector};
use super::tls::TlsFiles;
use crate::os::env::Secret;

/// A request that begins on an older connection is its last, so that requests follow a name to its new address.
const LONGEST_AGE: Duration = Duration::from_secs(60);

/// nginx completes the handshake without a valid client certificate, and then answers 400 with one of these.
const CERTIFICATE_REFUSALS: [&str; 2] = [
    "No required SSL certificate was sent",
    "The SSL certificate error",
];

/// How a client reaches its server.
#[derive(Clone, Debug)]
pub struct ClientSettings {
    /// The section of the configuration that has these settings, for messages.
    pub section: Option<&'static str>,
    /// A URL, or `environment`.
    pub proxy: Option<Secret>,
    pub tls: TlsFiles,
    /// All addresses of a name are tried within this time.
    pub timeout: Duration,
    pub most_connections: usize,
}

impl Default for ClientSettings {
    fn default() -> Self {
        ClientSettings {
            section: None,
            proxy: None,
            tls: TlsFiles::default(),
            timeout: Duration::from_secs(10),
            most_connections: 256,
        }
    }
}

type Pool = legacy::Client<ConnectService, Full<Bytes>>;

pub struct Client {
    pooled: Pool,
    /// Opens a connection for each request.
    unpooled: Pool,
    connector: Arc<Connector>,
    longest_age: Duration,
}

pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// An error if the body was too long or broke off, which also ends the connection.
    pub body: anyhow::Result<Bytes>,
}

impl Client {
    pub fn new(settings: ClientSettings) -> Self {
        let connector = Arc::new(Connector::new(settings));
        // Idle connections must leave room for those of `unpooled`.
        let most_idle = connector.settings().most_connections / 2;
        Client {
            pooled: new_pool(&connector, most_idle),
            unpooled: new_pool(&connector, 0),
            connector,
            longest_age: LONGEST_AGE,
        }
    }

    /// Returns " through proxy HOST:PORT" for a message, or nothing if requests to `url` use no proxy.
    pub fn describe_route(&self, url: &Uri) -> String {
        match self.connector.proxy_for(url) {
            Ok(Some(proxy)) => format!(" through proxy {}", address(proxy.uri())),
            _ => String::new(),
        }
    }

    /// Says what to correct after a request to `url` got no answer.
    pub fn advice(&self, url: &str) -> String {
        let ClientSettings {
            section,
            proxy,
            tls,
            ..
        } = self.connector.settings();
        if tls.iter().next().is_some() && self.connector.tls_context().is_err() {
            return "correct that file".into();
        }
        let keys = [
            ("url", true),
            ("proxy", proxy.is_some()),
            ("ca_file", url.starts_with("https")),
            // A server that wants a client certificate may just close the connection.
            ("cert_file", url.starts_with("https")),
        ];
        let keys = keys.iter().filter(|(_, matters)| *matters);
        let keys = keys.map(|(key, _)| format!("`{}.{key}`", section.unwrap_or_default()));
        let keys = Vec::from_iter(keys).join(" or ");
        format!("correct {keys}, or start the server if it is down")
    }

    /// Opens a connection to the URL's server. A server refuses a client certificate, and a proxy
    /// its login, only after a request. So with such settings it also sends `OPTIONS /`.
    pub async fn reach(&self, url: &Uri) -> anyhow::Result<()> {
        let proxy = self.connector.proxy_for(url)?.filter(|_| !is_tls(url));
        if proxy.is_none() && self.connector.settings().tls.iter().next().is_none() {
            return self.connector.connect(url).await.map(drop);
        }
        let mut root = url.clone().into_parts();
        root.path_and_query = Some("/".parse()?);
        let request = Request::options(Uri::from_parts(root)?).header(CONTENT_LENGTH, 0);
        let response = self.send(request.body(Full::default())?, 1 << 16).await?;
        if let (Some(proxy), 500 | 502..=504) = (proxy, response.status.as_u16()) {
            let proxy = address(proxy.uri());
            bail!("OPTIONS through proxy {proxy} gets {}", response.status);
        }
        Ok(())
    }

    /// Sends a request whose URL is absolute, and reads at most `longest` bytes of the answer's body.
    /// A refused proxy login or client certificate is an error, because it is no answer to the request.
    pub async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
        longest: usize,
    ) -> anyhow::Result<Response> {
        let is_tls = is_tls(request.uri());
        // Inside a tunnel, the proxy's login would reach the server.
        let proxy = (!is_tls).then(|| self.connector.proxy_for(request.uri()));
        let proxy = proxy.transpose()?.flatten();
        if let Some(login) = proxy.as_ref().and_then(|it| it.basic_auth()) {
            let headers = request.headers_mut();
            headers.insert(PROXY_AUTHORIZATION, login.clone());
        }
        let response = match self.send_pooled(request.clone()).await {
            // The server may have closed a kept connection at this moment. The one more try is on a
            // new connection: a request that ends each connection must not use up all kept ones.
            Err(error) if was_kept(&error) => self.unpooled.request(request).await,
            response => response,
        };
        let (head, body) = response.map_err(|error| cause(&error))?.into_parts();
        if let Some(proxy) = proxy.filter(|_| is_proxy_refusal(head.status, &head.headers)) {
            bail!("proxy {} answers {}", address(proxy.uri()), head.status);
        }
        let body = Limited::new(body, longest).collect().await;
        let body = body.map(|it| it.to_bytes()).map_err(|error| anyhow!(error));
        if is_tls
            && head.status == StatusCode::BAD_REQUEST
            && let Some(refusal) = body.as_deref().ok().and_then(certificate_refusal)
        {
            bail!("it needs a valid client certificate in `cert_file`: {refusal}");
        }
        Ok(Response {
            status: head.status,
            headers: head.headers,
            body,
        })
    }

    async fn send_pooled(
        &self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<hyper::Response<Incoming>, legacy::Error> {
        let mut connection = capture_connection(&mut request);
        // This must precede the response, when the pool passes the connection to a waiting request. One that gets
        // a retired connection takes no other kept one, and a full proxy gives it no new one.
        let retire_if_old = async {
            if let Some(connection) = &*connection.wait_for_connection_metadata().await
                && history_of(connection).is_some_and(|it| it.is_old(self.longest_age))
            {
                connection.poison();
            }
            pending().await
        };
        // If the response is quicker, the connection stays, and its next request retires it.
        let response = tokio::select! {
            biased;
            never = retire_if_old => never,
            response = spares::as_request(self.pooled.request(request)) => response?,
        };
        if let Some(history) = response.extensions().get::<ConnectionHistory>() {
            history.record_answer();
        }
        Ok(response)
    }
}

fn new_pool(connector: &Arc<Connector>, most_idle: usize) -> Pool {
    legacy::Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(LONGEST_AGE / 2)
        .pool_max_idle_per_host(most_idle)
        .build(ConnectService::new(connector.clone(), most_idle > 0))
}

fn is_tls(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

/// Returns host and port, which have no secret.
fn address(url: &Uri) -> String {
    let port = url.port_u16().unwrap_or(if is_tls(url) { 443 } else { 80 });
    format!("{}:{port}", url.host().unwrap_or_default())
}

/// tinyproxy answers 401 to a wrong password. It and Squid answer 403 to a forbidden server, in their own names.
fn is_proxy_refusal(status: StatusCode, headers: &HeaderMap) -> bool {
    let server = headers.get(SERVER).and_then(|it| it.to_str().ok());
    let product = server.and_then(|it| it.split('/').next());
    matches!(
        (status.as_u16(), product),
        (407, _) | (401 | 403, Some("tinyproxy" | "squid"))
    )
}

fn certificate_refusal(page: &[u8]) -> Option<&'static str> {
    let title = page.strip_prefix(b"<html>\r\n<head><title>400 ")?;
    let mut refusals = CERTIFICATE_REFUSALS.into_iter();
    refusals.find(|it| title.starts_with(it.as_bytes()))
}

fn was_kept(error: &legacy::Error) -> bool {
    let history = error.connect_info().and_then(history_of);
    history.is_some_and(|it| it.has_answered())
}

fn history_of(connection: &Connected) -> Option<ConnectionHistory> {
    let mut extras = Extensions::new();
    connection.get_extras(&mut extras);
    extras.remove()
}

/// Leaves out the library's own text, which only names a step.
fn cause(error: &legacy::Error) -> anyhow::Error {
    let first = error.source().unwrap_or(error);
    let chain = std::iter::successors(Some(first), |&error| error.source());
    let mut texts: Vec<_> = chain.map(ToString::to_string).collect();
    texts.dedup();
    anyhow!(texts.join(": "))
}
