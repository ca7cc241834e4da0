//! Opens the HTTP client's connections: TCP to the server or its proxy, a tunnel through that, and TLS.

use std::{
    error::Error,
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow};
use hyper::Uri;
use hyper_util::{
    client::{
        legacy::connect::{Connected, Connection, proxy::Tunnel},
        proxy::matcher::Intercept,
    },
    rt::TokioIo,
};
use openssl::{
    ssl::{SslConnector, SslMethod},
    x509::X509VerifyResult,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tokio_openssl::SslStream;
use tower_service::Service;

use super::{ClientSettings, address, is_tls, spares::Spares, tcp::TcpConnector};
use crate::{
    net::{proxy, tls::SharedContext},
    os::env::Env,
};

/// All addresses of a name are tried within this time.
const LONGEST_CONNECT: Duration = Duration::from_secs(10);

pub struct Connector {
    settings: ClientSettings,
    env: Env,
    tcp: TcpConnector,
    tls: SharedContext,
    sockets: Arc<Semaphore>,
}

impl Connector {
    pub fn new(settings: ClientSettings) -> Self {
        // It ends before the caller gives up, so that the error has a cause.
        let timeout = LONGEST_CONNECT.min(settings.timeout / 10 * 9);
        Connector {
            env: Env::of_process(),
            tcp: TcpConnector { timeout },
            tls: SharedContext::default(),
            sockets: Arc::new(Semaphore::new(settings.most_connections)),
            settings,
        }
    }

    pub fn settings(&self) -> &ClientSettings {
        &self.settings
    }

    pub fn proxy_for(&self, url: &Uri) -> anyhow::Result<Option<Intercept>> {
        let setting = self.settings.proxy.as_ref();
        setting.map_or(Ok(None), |it| proxy::choose(it, url, &self.env))
    }

    pub async fn connect(&self, url: &Uri) -> anyhow::Result<HttpStream> {
        let permit = self.sockets.clone().acquire_owned().await?;
        let tls = is_tls(url).then(|| self.tls_context()).transpose()?;
        let proxy = self.proxy_for(url)?;
        let tcp = match &proxy {
            Some(proxy) if tls.is_some() => self.open_tunnel(proxy, url).await?,
            Some(proxy) => (self.open_tcp(proxy.uri()).await)
                .with_context(|| format!("connect to proxy {}", address(proxy.uri())))?,
            None => (self.open_tcp(url).await)
                .map_err(|error| self.name_unused_proxy(url, error))
                .with_context(|| format!("connect to {}", address(url)))?,
        };
        let transport: Box<dyn Transport> = match &tls {
            Some(context) => Box::new(
                (handshake(context, url, tcp).await)
                    .map_err(|error| self.name_unused_proxy(url, error))
                    .with_context(|| format!("TLS with {}", address(url)))?,
            ),
            None => Box::new(tcp),
        };
        Ok(HttpStream {
            transport,
            is_to_proxy: proxy.is_some() && tls.is_none(),
            _permit: permit,
        })
    }

    async fn open_tcp(&self, url: &Uri) -> anyhow::Result<TcpStream> {
        Ok(self.tcp.open(url).await?)
    }

    async fn open_tunnel(&self, proxy: &Intercept, url: &Uri) -> anyhow::Result<TcpStream> {
        let mut tunnel = Tunnel::new(proxy.uri().clone(), self.tcp);
        if let Some(login) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(login.clone());
        }
        let opened = tunnel.call(url.clone()).await.map_err(|it| root_cause(&it));
        // The library keeps the status of a refusal to itself.
        let opened = opened.map_err(|error| match error.to_string().as_str() {
            "tunnel error: unsuccessful" => anyhow!(
                "the proxy refuses the login or this server, or cannot reach it: see its log"
            ),
            _ => error,
        });
        let proxy = address(proxy.uri());
        let what = || format!("connect to {} through proxy {proxy}", address(url));
        Ok(opened.with_context(what)?.into_inner())
    }

    pub fn tls_context(&self) -> anyhow::Result<SslConnector> {
        let files = &self.settings.tls;
        self.tls.get(files.iter(), || {
            let mut builder = SslConnector::builder(SslMethod::tls_client())?;
            files.load(self.settings.section, &mut builder)?;
            Ok(builder.build())
        })
    }

    fn name_unused_proxy(&self, url: &Uri, error: anyhow::Error) -> anyhow::Error {
        let variable = proxy::variable_for(url, &self.env);
        match (self.settings.section, &self.settings.proxy, variable) {
            (Some(section), None, Some((name, _))) => anyhow!(
                "{error:#}; {name} is set, but used only with `{section}.proxy = \"environment\"`"
            ),
            _ => error,
        }
    }
}

async fn handshake(
    context: &SslConnector,
    url: &Uri,
    tcp: TcpStream,
) -> anyhow::Result<SslStream<TcpStream>> {
    let name = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let mut stream = SslStream::new(context.configure()?.into_ssl(name)?, tcp)?;
    let Err(error) = Pin::new(&mut stream).connect().await else {
        return Ok(stream);
    };
    Err(match stream.ssl().verify_result() {
        X509VerifyResult::OK => root_cause(&error),
        reason => anyhow!("certificate verify failed: {}", reason.error_string()),
    })
}

/// Leaves out the libraries' outer errors, which only name a step.
fn root_cause(mut error: &dyn Error) -> anyhow::Error {
    while let Some(source) = error.source() {
        error = source;
    }
    anyhow!("{error}")
}

/// A connector in the form that the library's pool takes.
#[derive(Clone)]
pub struct ConnectService {
    connector: Arc<Connector>,
    /// `None` for a pool that keeps no connection, and so has no spares.
    spares: Option<Arc<Spares>>,
}

impl ConnectService {
    pub fn new(connector: Arc<Connector>, keeps_connections: bool) -> Self {
        // Most of a request's time is left for its own attempt and the answer.
        let longest_wait = LONGEST_CONNECT.min(connector.settings.timeout / 3);
        ConnectService {
            spares: keeps_connections.then(|| Arc::new(Spares::new(longest_wait))),
            connector,
        }
    }
}

impl Service<Uri> for ConnectService {
    type Response = TokioIo<HttpStream>;
    type Error = String;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, String>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), String>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let ConnectService { connector, spares } = self.clone();
        // No caller limits the time of a spare.
        let limit = connector.settings.timeout.saturating_add(LONGEST_CONNECT);
        Box::pin(async move {
            let attempt = async {
                match &spares {
                    Some(spares) => spares.limit(connector.connect(&url)).await,
                    None => connector.connect(&url).await,
                }
            };
            match timeout(limit, attempt).await {
                Ok(stream) => stream.map(TokioIo::new).map_err(|why| format!("{why:#}")),
                Err(_) => Err(format!("connect to {}: no answer", address(&url))),
            }
        })
    }
}

/// The library attaches this to each response and error of a connection.
#[derive(Clone)]
pub struct ConnectionHistory {
    opened_at: Instant,
    /// Its share of the longest age. That is random, because connections that retire together all wait for their
    /// successors at once, which stops the requests behind a slow proxy.
    lifetime: f32,
    has_answered: Arc<AtomicBool>,
}

impl ConnectionHistory {
    pub fn new(opened_at: Instant) -> Self {
        ConnectionHistory {
            opened_at,
            lifetime: rand::random_range(0.5..1.0),
            has_answered: Arc::default(),
        }
    }

    pub fn is_old(&self, longest_age: Duration) -> bool {
        self.opened_at.elapsed() >= longest_age.mul_f32(self.lifetime)
    }

    pub fn record_answer(&self) {
        self.has_answered.store(true, Ordering::Relaxed);
    }

    pub fn has_answered(&self) -> bool {
        self.has_answered.load(Ordering::Relaxed)
    }
}

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Transport for S {}

pub struct HttpStream {
    transport: Box<dyn Transport>,
    /// The proxy reads the requests, so each needs its whole URL.
    is_to_proxy: bool,
    _permit: OwnedSemaphorePermit,
}

impl Connection for HttpStream {
    fn connected(&self) -> Connected {
        let connected = Connected::new().proxy(self.is_to_proxy);
        connected.extra(ConnectionHistory::new(Instant::now()))
    }
}

impl AsyncRead for HttpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_read(cx, buffer)
    }
}

impl AsyncWrite for HttpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write_vectored(cx, slices)
    }

    /// Otherwise hyper copies each body into a buffer that the connection keeps.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(cx)
    }
}
