//! Removes a test's database with its slots and prepared transactions. A test does so for its own
//! when it ends, the first one of a run for what an interrupted run left behind: a prepared
//! transaction blocks every new slot of the server.

use super::Server;
use crate::harness::{pass, sql::Sql};

impl Server {
    pub fn drop_database(&self, name: &str) {
        // A test's own server is removed as a whole. It may be frozen, or wait for a standby at each commit.
        if !self.is_shared {
            return;
        }
        let admin = self.admin();
        let of_it = format!("database = '{name}'");
        if admin
            .try_rows(&format!(
                "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE {of_it} AND active"
            ))
            .is_err()
        {
            return;
        }
        let prepared = format!("SELECT gid FROM pg_prepared_xacts WHERE {of_it}");
        if let Ok(prepared) = admin.try_rows(&prepared) {
            let sql = Sql::new(self.superuser(name));
            for gid in prepared.iter().filter_map(|row| row[0].as_deref()) {
                let _ = sql.try_rows(&format!("ROLLBACK PREPARED '{gid}'"));
            }
        }
        let drop_slots = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE {of_it}"
        );
        for _ in 0..100 {
            if admin.try_rows(&drop_slots).is_ok() {
                break;
            }
            pass(50);
        }
        if let Err(error) = admin.try_rows(&format!("DROP DATABASE IF EXISTS {name} WITH (FORCE)"))
        {
            eprintln!("database {name} stays behind: {error}");
        }
    }

    /// Databases of tests without a session: a running test has a session in its own from its first
    /// statement on. A new one may belong to another run, so it stays unless it blocks slots.
    pub(super) fn drop_leftovers(&self) {
        let abandoned = self.admin().column(
            "SELECT datname FROM pg_database d WHERE datname ~ '^it[0-9a-f]{8}$'
             AND NOT EXISTS (SELECT FROM pg_stat_activity a WHERE a.datid = d.oid)
             AND (datname IN (SELECT database FROM pg_prepared_xacts)
               OR (pg_stat_file('base/' || d.oid || '/PG_VERSION', true)).modification < now() - interval '3 minutes')",
        );
        for name in abandoned {
            eprintln!("removing database {name}, which an interrupted run left behind");
            self.drop_database(&name);
        }
    }
}
