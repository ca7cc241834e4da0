//! What `run` and `consume` have around their loops: signals, the HTTP server and tasks in the background.

use anyhow::Context as _;
use axum::Router;
use tokio::{
    net::TcpListener,
    task::{JoinHandle, JoinSet},
};

use crate::{
    config,
    service::http::{self, Guard},
    shutdown::Shutdown,
};

pub struct Service {
    pub shutdown: Shutdown,
    /// They hold nothing that a stop has to wait for, and are aborted at the end.
    pub background: JoinSet<()>,
    /// Until there are routes; `None` also if HTTP is switched off.
    bound: Option<(TcpListener, Guard)>,
    serving: Option<JoinHandle<()>>,
}

impl Service {
    /// An address in use ends the command here, before it connects to any server.
    pub async fn start(config: &config::Http) -> anyhow::Result<Self> {
        let listener = http::bind(&config.listen).await?;
        let guard = Guard::new(config)?;
        Ok(Service {
            shutdown: Shutdown::on_signals()?,
            background: JoinSet::new(),
            bound: listener.map(|listener| (listener, guard)),
            serving: None,
        })
    }

    /// Goes on after the first signal, so that probes are answered during the grace period.
    pub fn serve(&mut self, routes: impl FnOnce(Guard) -> Router) {
        if let Some((listener, guard)) = self.bound.take() {
            let serving = http::serve(listener, routes(guard), self.shutdown.forced.clone());
            self.serving = Some(tokio::spawn(serving));
        }
    }

    /// Waits a moment for HTTP answers that are under way.
    pub async fn end(mut self) -> anyhow::Result<()> {
        self.background.abort_all();
        self.shutdown.forced.cancel();
        if let Some(serving) = self.serving {
            serving.await.context("http server")?;
        }
        Ok(())
    }
}
