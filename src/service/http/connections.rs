//! The open connections. A client that opens many of them cannot keep others out: health probes come from an address
//! that has one connection at a time.

use std::net::IpAddr;

use tokio::task::AbortHandle;

const MAX_CONNECTIONS: usize = 64;

#[derive(Default)]
pub struct Connections {
    /// Oldest first.
    open: Vec<(IpAddr, AbortHandle)>,
}

impl Connections {
    /// Adds a connection. At the limit, closes the oldest one of the address that has the most.
    pub fn add(&mut self, client: IpAddr, connection: AbortHandle) {
        self.open
            .retain(|(_, connection)| !connection.is_finished());
        self.open.push((client, connection));
        if self.open.len() > MAX_CONNECTIONS {
            let count = |client| self.open.iter().filter(|(of, _)| *of == client).count();
            let counts: Vec<_> = self.open.iter().map(|(client, _)| count(*client)).collect();
            let most = counts.iter().max();
            if let Some(oldest) = counts.iter().position(|count| Some(count) == most) {
                self.open.remove(oldest).1.abort();
            }
        }
    }
}
