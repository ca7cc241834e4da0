//! Clusters that come of other clusters: standbys, restored backups, upgraded ones.

use tokio_postgres::config::TargetSessionAttrs;

use super::*;
use crate::harness::not_run;

/// A copy of a cluster's files, without its slots.
pub struct Backup(PathBuf);

/// A primary and its standby, which can change roles. Each keeps its own slots, and the standby sends no feedback.
pub struct Pair {
    pub primary: Cluster,
    pub standby: Cluster,
    /// Its superuser connects to whichever is the primary.
    pub server: Arc<Server>,
}

impl Pair {
    /// Gives the cluster a standby. It is stopped and started for that.
    pub fn new(mut primary: Cluster) -> Pair {
        primary.set("wal_keep_size", "'1GB'");
        primary.set("wal_retrieve_retry_interval", "'200ms'");
        primary.set("hot_standby_feedback", "off");
        let standby = primary.standby();
        let mut server = server_at(primary.server.address().1);
        let (host, port) = standby.server.address();
        server
            .superuser
            .host(host)
            .port(port)
            .target_session_attrs(TargetSessionAttrs::ReadWrite);
        Pair {
            primary,
            standby,
            server: Arc::new(server),
        }
    }

    /// Returns a `postgres.url` that lists both servers.
    pub fn url(&self, database: &str) -> String {
        let [first, second] = [&self.primary, &self.standby].map(|it| it.server.socket_address());
        format!(
            "postgres://walpost:{PASSWORD}@{first},{second}/{database}?target_session_attrs=primary&connect_timeout=3"
        )
    }

    /// Stops the primary, promotes the standby, and starts the former as its standby. `on_promotion` runs before that start.
    pub fn switch_over<T>(&mut self, on_promotion: impl FnOnce() -> T) -> T {
        let admin = self.primary.server.admin();
        until("the standby is streaming", 60, || {
            admin.value("SELECT 1 FROM pg_stat_replication WHERE application_name = 'real_standby' AND state = 'streaming'")
        });
        self.primary.stop();
        std::mem::swap(&mut self.primary, &mut self.standby);
        let promoted = self.primary.server.admin().value("SELECT pg_promote()");
        let log = &self.primary.log;
        assert_eq!(promoted.as_deref(), Some("t"), "its log is {log:?}");
        let result = on_promotion();
        self.primary.configure_as_standby(&self.standby.data);
        self.standby.restart();
        result
    }
}

impl Cluster {
    /// A standby in recovery, of this cluster as it is now; this one is stopped and started for it.
    pub fn standby(&mut self) -> Cluster {
        let Backup(data) = self.backup();
        self.start_standby(data)
    }

    /// The same with copies of the logical slots, as Patroni makes them. Its physical slot is `standby`.
    pub fn standby_with_copies(&mut self) -> Cluster {
        self.stop();
        let (data, _) = copy(&self.data);
        self.restart();
        let admin = self.server.admin();
        admin.run("SELECT pg_create_physical_replication_slot('standby', true)");
        configure(
            &data,
            "primary_slot_name = 'standby'\nwal_receiver_status_interval = '1s'",
        );
        let standby = self.start_standby(data);
        until("the primary has the standby's feedback", 60, || {
            admin.value("SELECT catalog_xmin FROM pg_replication_slots WHERE slot_name = 'standby'")
        });
        standby
    }

    /// Makes the stopped server that has these files follow this one.
    fn configure_as_standby(&self, data: &Path) {
        run(as_server_user(Path::new("touch")).arg(data.join("standby.signal")));
        let (host, primary) = self.server.address();
        configure(
            data,
            &format!(
                "primary_conninfo = 'host={host} port={primary} user=walpost password={PASSWORD} application_name=real_standby'"
            ),
        );
    }

    fn start_standby(&self, data: PathBuf) -> Cluster {
        let port = free_port();
        self.configure_as_standby(&data);
        configure(&data, &format!("port = {port}\nhot_standby_feedback = on"));
        let log = data.with_file_name("log");
        let cluster = Cluster {
            server: Arc::new(server_at(port)),
            process: postmaster(&data, &log),
            data,
            log,
        };
        cluster.wait();
        cluster
    }

    /// Takes the address of a server that is no more, and becomes what it was.
    pub fn succeed(&mut self, gone: &Cluster) {
        self.take_address(gone);
        self.server.admin().run("SELECT pg_promote()");
    }

    pub fn take_address(&mut self, gone: &Cluster) {
        self.stop();
        let (_, port) = gone.server.address();
        configure(&self.data, &format!("port = {port}"));
        self.server = gone.server.clone();
        self.restart();
    }

    /// A crash, after which a standby that has the whole log is promoted: the same files on a new timeline.
    /// `lost`: a slot that the standby does not have.
    pub fn fail_over(&mut self, lost: Option<&str>) {
        self.crash();
        if let Some(slot) = lost {
            fs::remove_dir_all(self.data.join("pg_replslot").join(slot)).expect("remove the slot");
        }
        put(&self.data, "standby.signal", b"");
        // Clients connect during the replay, and each lock of theirs would hold it up for 30 s.
        configure(&self.data, "max_standby_archive_delay = 0");
        self.restart();
        let promoted = self.server.admin().value("SELECT pg_promote()");
        assert_eq!(promoted.as_deref(), Some("t"), "its log is {:?}", self.log);
    }

    /// As pg_basebackup makes one: slots belong to one server. This one is stopped and started for
    /// it.
    pub fn backup(&mut self) -> Backup {
        self.stop();
        let (data, _) = copy(&self.data);
        run(as_server_user(Path::new("sh"))
            .args(["-c", r#"rm -rf "$1"/pg_replslot/*"#, "sh"])
            .arg(&data));
        self.restart();
        Backup(data)
    }

    /// What was written since the backup is gone.
    pub fn restore(&mut self, backup: Backup) {
        self.crash();
        self.data = backup.0;
        self.restart();
    }

    /// Puts an empty cluster with another system identifier at this address.
    pub fn replace(&mut self) {
        let (_, port) = self.server.address();
        self.crash();
        fs::remove_dir_all(&self.data).expect("remove the old cluster");
        (self.data, self.log) = initialised(&format!("port = {port}\n"));
        self.restart();
        self.create_publisher_role();
    }

    /// By pg_upgrade to a new cluster, of the same version for want of another one's programs;
    /// `false` where the program isn't installed.
    pub fn upgrade(&mut self) -> bool {
        if !bin("pg_upgrade").exists() {
            not_run("pg_upgrade");
            return false;
        }
        let (_, port) = self.server.address();
        let (data, log) = initialised(&format!("port = {port}\n"));
        self.stop();
        let programs = Path::new(services::setting("WALPOST_TEST_PG_BIN"));
        let port = port.to_string();
        let output = as_server_user(&bin("pg_upgrade"))
            .current_dir(data.parent().expect("a folder"))
            .arg("-b")
            .arg(programs)
            .arg("-B")
            .arg(programs)
            .arg("-d")
            .arg(&self.data)
            .arg("-D")
            .arg(&data)
            .args(["-U", "postgres", "-p", &port, "-P", &port, "-N"])
            .output()
            .expect("run pg_upgrade");
        assert!(
            output.status.success(),
            "pg_upgrade: {}",
            String::from_utf8_lossy(&output.stdout)
        );
        (self.data, self.log) = (data, log);
        self.restart();
        true
    }
}
