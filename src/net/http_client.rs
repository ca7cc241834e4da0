//! The one HTTP client: HTTP/1.1, plain or with OpenSSL, over connections that are kept. It follows
//! no redirect and uses no proxy. Callers set the time limits.

use std::{
    error::Error,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{HeaderMap, Request, StatusCode, Uri, http::Extensions};
use hyper_util::{
    client::legacy::{
        self,
        connect::{Connected, Connection},
    },
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use openssl::{
    ssl::{SslConnector, SslMethod},
    x509::{
        X509,
        store::{X509Store, X509StoreBuilder},
    },
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_openssl::SslStream;

use crate::os::text_file;

pub struct Client {
    pooled: legacy::Client<Connector, Full<Bytes>>,
    /// Opens a connection for each request.
    unpooled: legacy::Client<Connector, Full<Bytes>>,
    connector: Connector,
}

pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// An error if the body was too long or broke off, which also ends the connection.
    pub body: anyhow::Result<Bytes>,
}

impl Client {
    /// `ca_file` has the certificates to trust instead of the system's. It is read for each connection.
    pub fn new(ca_file: Option<PathBuf>) -> Self {
        Client::of(Connector {
            ca_file,
            timeout: Duration::MAX,
        })
    }

    /// For an address at which nothing may answer.
    pub fn with_connect_timeout(timeout: Duration) -> Self {
        let ca_file = None;
        Client::of(Connector { ca_file, timeout })
    }

    fn of(connector: Connector) -> Self {
        let mut builder = legacy::Client::builder(TokioExecutor::new());
        builder.pool_timer(TokioTimer::new());
        Client {
            pooled: builder.build(connector.clone()),
            unpooled: builder.pool_max_idle_per_host(0).build(connector.clone()),
            connector,
        }
    }

    /// Opens a connection to the URL's server, and closes it.
    pub async fn reach(&self, url: &Uri) -> anyhow::Result<()> {
        self.connector.connect(url).await.map(drop)
    }

    /// Sends a request whose URL is absolute, and reads at most `longest` bytes of the answer's body.
    pub async fn send(
        &self,
        request: Request<Full<Bytes>>,
        longest: usize,
    ) -> anyhow::Result<Response> {
        let response = match self.pooled.request(request.clone()).await {
            // The server may have closed a kept connection at this moment. The one more try is on a
            // new connection: a request that ends each connection must not use up all kept ones.
            Err(error) if was_kept(&error) => self.unpooled.request(request).await,
            response => response,
        };
        let (head, body) = response.map_err(|error| cause(&error))?.into_parts();
        if let Some(HasAnswered(flag)) = head.extensions.get() {
            flag.store(true, Ordering::Relaxed);
        }
        let body = Limited::new(body, longest).collect().await;
        Ok(Response {
            status: head.status,
            headers: head.headers,
            body: body.map(|it| it.to_bytes()).map_err(|error| anyhow!(error)),
        })
    }
}

/// Belongs to a connection, and is set by its first response.
#[derive(Clone, Default)]
struct HasAnswered(Arc<AtomicBool>);

fn was_kept(error: &legacy::Error) -> bool {
    let mut extras = Extensions::new();
    if let Some(connection) = error.connect_info() {
        connection.get_extras(&mut extras);
    }
    let flag = extras.get::<HasAnswered>();
    flag.is_some_and(|flag| flag.0.load(Ordering::Relaxed))
}

/// Leaves out the library's own text, which only names a step.
fn cause(error: &legacy::Error) -> anyhow::Error {
    let first = error.source().unwrap_or(error);
    let chain = std::iter::successors(Some(first), |&error| error.source());
    let texts: Vec<_> = chain.map(ToString::to_string).collect();
    anyhow!(texts.join(": "))
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

impl Connection for Box<dyn Stream> {
    fn connected(&self) -> Connected {
        Connected::new().extra(HasAnswered::default())
    }
}

#[derive(Clone)]
struct Connector {
    ca_file: Option<PathBuf>,
    timeout: Duration,
}

impl Connector {
    async fn connect(&self, url: &Uri) -> anyhow::Result<Box<dyn Stream>> {
        let host = url.host().context("no host in the URL")?;
        let is_tls = url.scheme_str() == Some("https");
        let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let name = host.trim_matches(['[', ']']);
        let stream = timeout(self.timeout, TcpStream::connect((name, port))).await;
        let stream = stream.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let stream = stream.with_context(|| format!("connect to {host}:{port}"))?;
        stream.set_nodelay(true)?;
        if !is_tls {
            return Ok(Box::new(stream));
        }
        let mut settings = SslConnector::builder(SslMethod::tls_client())?;
        if let Some(file) = &self.ca_file {
            let store = authorities(file).with_context(|| format!("read {}", file.display()))?;
            settings.set_cert_store(store);
        }
        let ssl = settings.build().configure()?.into_ssl(name)?;
        let mut stream = SslStream::new(ssl, stream)?;
        let shaken = Pin::new(&mut stream).connect().await;
        shaken.with_context(|| format!("TLS with {host}:{port}"))?;
        Ok(Box::new(stream))
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Stream>>;
    type Error = String;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, String>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), String>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let stream = connector.connect(&url).await;
            stream.map(TokioIo::new).map_err(|why| format!("{why:#}"))
        })
    }
}

fn authorities(file: &Path) -> anyhow::Result<X509Store> {
    let certificates = X509::stack_from_pem(text_file::read(file)?.as_bytes())?;
    ensure!(!certificates.is_empty(), "it has no certificate in PEM");
    let mut store = X509StoreBuilder::new()?;
    for certificate in certificates {
        store.add_cert(certificate)?;
    }
    Ok(store.build())
}
