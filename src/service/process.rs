//! The signal handlers and the HTTP server of `run` and `consume`.

use anyhow::Context as _;
use axum::Router;
use tokio::task::JoinHandle;

use super::http::{self, Guard};
use crate::{config, os::shutdown::Shutdown};

pub struct Process {
    shutdown: Shutdown,
    /// `None` if HTTP is switched off.
    server: Option<JoinHandle<()>>,
}

impl Process {
    /// Starts both. An address in use fails here, before any connection to a server. The HTTP
    /// server outlives the first signal, so that probes are answered during the grace period.
    pub async fn start(
        config: &config::Http,
        routes: impl FnOnce(Guard) -> Router,
    ) -> anyhow::Result<Self> {
        let listener = http::bind(&config.listen).await?;
        let guard = Guard::new(config)?;
        let shutdown = Shutdown::on_signals()?;
        let server = listener.map(|listener| {
            let mut routes = routes(guard.clone());
            if config.page {
                routes = routes.merge(http::page::routes());
                if let Ok(address) = listener.local_addr() {
                    tracing::info!("the web UI is at http://{address}/");
                }
            }
            let routes = http::guard_reads(routes, &listener, guard);
            tokio::spawn(http::serve(listener, routes, shutdown.forced.clone()))
        });
        Ok(Process { shutdown, server })
    }

    pub fn shutdown(&self) -> &Shutdown {
        &self.shutdown
    }

    /// Stops the HTTP server, after a short wait for responses in progress.
    pub async fn end(self) -> anyhow::Result<()> {
        self.shutdown.forced.cancel();
        if let Some(server) = self.server {
            server.await.context("http server")?;
        }
        Ok(())
    }
}
