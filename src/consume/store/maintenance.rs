//! The connection that all topics of a `[[consumer]]` share for their starts, their comparisons with Kafka, their
//! counts and their clean-ups.
//!
//! No task reserves it, so one that waits for Kafka delays no other. The statements of all tasks are pipelined.
//! Therefore none may leave a transaction open, or change a setting of the session.

use std::sync::Arc;

use tokio::{sync::Mutex, task::AbortHandle, time::error::Elapsed};
use tokio_postgres::{Client, error::SqlState};

use super::{
    connect_with,
    pool::{SharedPool, is_out_of_connections},
};
use crate::{
    base::error::Failure,
    consume::consumer::Consumer,
    postgres::client::{conninfo::ConnInfo, error::sqlstates},
};

pub struct MaintenanceConnection {
    info: ConnInfo,
    pool: Arc<SharedPool>,
    /// The client, and the task that owns its socket.
    open: Mutex<Option<(Arc<Client>, AbortHandle)>>,
}

impl MaintenanceConnection {
    pub fn new(info: ConnInfo, pool: Arc<SharedPool>) -> Self {
        let open = Mutex::default();
        MaintenanceConnection { info, pool, open }
    }

    /// Returns the client, and connects first if necessary.
    pub async fn client(&self, consumer: &Consumer) -> Result<Arc<Client>, Failure> {
        let mut open = self.open.lock().await;
        if let Some((client, _)) = open.as_ref().filter(|(client, _)| !client.is_closed()) {
            return Ok(client.clone());
        }
        let more_settings = "";
        let connected = connect_with(&self.info, consumer, more_settings).await;
        if connected.as_ref().is_err_and(is_out_of_connections) {
            // A busy pool would never leave a connection for the next attempt.
            self.pool.shrink();
        }
        let (client, task) = connected?;
        let client = Arc::new(client);
        *open = Some((client.clone(), task));
        Ok(client)
    }

    /// Closes the connection after a timeout, because all later statements would wait too. It also leaves a standby,
    /// because after a failover only a new connection finds the primary.
    pub fn close_if_unusable(&self, error: &anyhow::Error) {
        let is_read_only = sqlstates(error).contains(&SqlState::READ_ONLY_SQL_TRANSACTION);
        if (error.is::<Elapsed>() || is_read_only)
            && let Ok(mut open) = self.open.try_lock()
            && let Some((_, task)) = open.take()
        {
            task.abort();
        }
    }
}
