//! Detects a smart shutdown of PostgreSQL. The server then waits for every SQL session to end, and
//! its only sign is that it refuses new ones.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

use crate::{
    base::error::Failure,
    observe::snapshot::State,
    postgres::{
        client::{conninfo::ConnInfo, error::CannotConnectNow, sql},
        slot::monitor::Refresh,
    },
};

/// The time between two logins, and the limit of each.
const INTERVAL: Duration = Duration::from_secs(10);

/// Tries a login whenever no row was settled for an interval. If the server refuses it, the side
/// connection is closed, and the stream ends as in a fast shutdown. While rows arrive, the server is
/// waiting for the application too, and its events are still published.
pub async fn watch(info: ConnInfo, state: Arc<State>, monitor: Refresh) {
    // The refusal comes before the server asks for a password.
    let info = info.without_password_source();
    loop {
        let settled = state.lock().settled_rows;
        sleep(INTERVAL).await;
        if state.lock().settled_rows != settled {
            continue;
        }
        // Other errors say nothing about the connections that are open.
        let login = timeout(INTERVAL, sql::connect(&info, "walpost:probe")).await;
        if matches!(login, Ok(Err(Failure::Transient(error))) if error.is::<CannotConnectNow>()) {
            monitor.reconnect();
        }
    }
}
