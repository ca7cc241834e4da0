//! The part of the configuration on which the core's decisions depend.

use std::time::Duration;

/// Each field has the value of the configuration key of the same name.
#[derive(Clone, Debug)]
pub struct Settings {
    pub slot: String,
    pub status_interval: Duration,
    pub receive_timeout: Duration,
    pub server_shutdown_grace: Duration,
    pub wait_for_sync_standby: bool,
    pub shutdown_grace: Duration,
    pub in_flight_rows: usize,
    pub in_flight_bytes: u64,
    pub setup_retry_for: Duration,
}
