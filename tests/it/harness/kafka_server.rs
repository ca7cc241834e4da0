//! Brokers of the tests' own: one to stop, and one whose listeners stand behind proxies.

use std::{
    fmt::Write as _,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Condvar, LazyLock, Mutex, OnceLock},
    time::Duration,
};

use rustix::process::Signal;

use super::{
    batches::{self, Batches},
    free_port,
    kafka::Kafka,
    process::{Process, new_folder},
    proxy::Proxy,
    services, until,
};

/// A broker in a folder of its own.
pub struct KafkaServer {
    pub kafka: Arc<Kafka>,
    folder: PathBuf,
    controller: u16,
    process: Process,
}

/// One beside the plain listener.
struct Listener<'a> {
    name: String,
    protocol: &'a str,
    listens: String,
    advertised: String,
}

/// `ports`: to listen on, and to advertise.
fn proxied_listeners(ports: &[(u16, u16)]) -> Vec<Listener<'static>> {
    let listener = |(n, (behind, front)): (usize, &(u16, u16))| Listener {
        name: format!("PROXIED{n}"),
        protocol: "PLAINTEXT",
        listens: format!("127.0.0.1:{behind}"),
        advertised: format!("127.0.0.1:{front}"),
    };
    ports.iter().enumerate().map(listener).collect()
}

impl KafkaServer {
    pub fn start() -> KafkaServer {
        KafkaServer::with_listeners(&[])
    }

    /// `settings`: lines that replace the usual ones.
    pub fn with_settings(settings: &str) -> KafkaServer {
        KafkaServer::configured(None, &[], settings)
    }

    /// A second broker of this one's cluster, which can be stopped without the cluster. It has so many
    /// of the first one's proxied listeners, without proxies.
    pub fn second(&self, listeners: usize) -> KafkaServer {
        self.member(2, listeners)
    }

    /// The same for the second or the third broker.
    pub fn member(&self, node: usize, listeners: usize) -> KafkaServer {
        let ports: Vec<_> = (0..listeners)
            .map(|_| free_port())
            .map(|p| (p, p))
            .collect();
        self.add_broker(node, &ports)
    }

    /// A second broker that is alive, but advertises a closed port to the clients of the first one's proxy.
    pub fn unreachable_second(&self) -> KafkaServer {
        self.add_broker(2, &[(free_port(), free_port())])
    }

    /// `ports`: to listen on, and to advertise.
    fn add_broker(&self, node: usize, ports: &[(u16, u16)]) -> KafkaServer {
        let role = format!("process.roles=broker\nnode.id={node}\n");
        let joins = Some((self.controller, node));
        let member = KafkaServer::configured(joins, &proxied_listeners(ports), &role);
        until(format_args!("the cluster has {node} brokers"), 60, || {
            (self.kafka.count_brokers() == node).then_some(())
        });
        member
    }

    /// Puts the state of all transactions on these brokers, their coordinator first. None may have begun yet.
    pub fn coordinate_at(&self, replicas: &[i32]) {
        let in_sync = replicas.len().min(2).to_string();
        let settings = [
            ("cleanup.policy", "compact"),
            ("min.insync.replicas", in_sync.as_str()),
        ];
        // As many as `transaction.state.log.num.partitions`.
        let partitions = [replicas; 4];
        self.kafka
            .create_at("__transaction_state", &partitions, &settings);
    }

    /// One that is also reached at `localhost:port`, where these settings say who comes in: in them
    /// `@` stands for the listener's prefix, `protocol` is what the listener speaks.
    pub fn secured(protocol: &str, settings: &str) -> (KafkaServer, String) {
        let port = free_port();
        let address = format!("localhost:{port}");
        let secured = Listener {
            name: "SECURED".into(),
            protocol,
            listens: address.clone(),
            advertised: address.clone(),
        };
        let settings = settings.replace('@', "listener.name.secured.");
        (
            KafkaServer::configured(None, &[secured], &settings),
            address,
        )
    }

    /// One that is also reached through so many proxies.
    pub fn proxied(count: usize) -> (KafkaServer, Vec<Proxy>) {
        let ports: Vec<(u16, u16)> = (0..count).map(|_| (free_port(), free_port())).collect();
        let proxy = |(behind, front): &(u16, u16)| {
            Proxy::listening(*front, SocketAddr::from(([127, 0, 0, 1], *behind)))
        };
        let proxies = ports.iter().map(proxy).collect();
        (KafkaServer::with_listeners(&ports), proxies)
    }

    /// `listeners`: (port to listen on, port to advertise), beside the plain one.
    fn with_listeners(listeners: &[(u16, u16)]) -> KafkaServer {
        KafkaServer::configured(None, &proxied_listeners(listeners), "")
    }

    /// `joins`: the controller's port and its own number, unless it is its own controller. `more`: lines of its settings.
    fn configured(joins: Option<(u16, usize)>, listeners: &[Listener], more: &str) -> KafkaServer {
        let (controller, node) = joins.unwrap_or_else(|| (free_port(), 1));
        let (folder, port) = (new_folder("kafka"), free_port());
        let template = services::root().join("scripts/lib/services/kafka/server.properties");
        let template = fs::read_to_string(&template)
            .unwrap_or_else(|error| panic!("read {template:?}: {error}"));
        let data = folder.join("data");
        let mut settings = template
            .replace("@PORT@", &port.to_string())
            .replace("@CONTROLLER_PORT@", &controller.to_string())
            .replace("@DATA@", &data.display().to_string());
        let mut advertise = format!("PLAINTEXT://127.0.0.1:{port}");
        let mut listen = advertise.clone();
        if joins.is_none() {
            write!(listen, ",CONTROLLER://127.0.0.1:{controller}").expect("format");
        }
        let mut protocols = "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT".to_owned();
        for Listener {
            name,
            protocol,
            listens,
            advertised,
        } in listeners
        {
            write!(listen, ",{name}://{listens}").expect("format");
            write!(advertise, ",{name}://{advertised}").expect("format");
            write!(protocols, ",{name}:{protocol}").expect("format");
        }
        // A later line wins. A killed broker may come back only when its last session has ended.
        // The cleaner's default buffer would take a third of the heap.
        write!(settings, "\nlisteners={listen}\nadvertised.listeners={advertise}\nlistener.security.protocol.map={protocols}\ninter.broker.listener.name=PLAINTEXT\n\
             broker.session.timeout.ms=2000\nbroker.heartbeat.interval.ms=500\nlog.cleaner.dedupe.buffer.size=8388608\n{more}")
            .expect("format");
        fs::write(folder.join("server.properties"), settings).expect("write server.properties");
        format_storage(&folder, node);
        let process = broker(&folder);
        let server = KafkaServer {
            kafka: Arc::new(Kafka::at(&format!("127.0.0.1:{port}"))),
            folder,
            controller,
            process,
        };
        server.wait();
        server
    }

    /// Who wrote the topic's records.
    pub fn batches(&self, topic: &str) -> Batches {
        Batches::read(&self.folder.join("data"), topic)
    }

    pub fn log(&self) -> PathBuf {
        self.folder.join("log")
    }

    /// What a power cut does to a broker that is down: the last batch of the topic's partition 0 is gone.
    pub fn lose_last_batch(&self, topic: &str) {
        batches::cut_last(&self.folder.join(format!("data/{topic}-0")));
    }

    fn wait(&self) {
        until(
            format_args!(
                "the broker answers; its log is {:?}",
                self.folder.join("log")
            ),
            90,
            // A client of old may ask another broker of the cluster.
            || Kafka::at(&self.kafka.brokers).answers().then_some(()),
        );
    }

    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// SIGTERM, and SIGKILL for one that takes long, as from a service manager.
    pub fn stop(&mut self) {
        self.process.signal(Signal::TERM);
        if self.process.wait(Duration::from_secs(10)).is_none() {
            self.process.kill();
        }
    }

    pub fn restart(&mut self) {
        self.process = broker(&self.folder);
        self.wait();
    }

    pub fn restart_with(&mut self, settings: &str) {
        self.stop();
        let file = self.folder.join("server.properties");
        let before = fs::read_to_string(&file).expect("read server.properties");
        fs::write(file, format!("{before}\n{settings}")).expect("write server.properties");
        self.restart();
    }

    /// Stops it in its tracks; connections stay open and nothing answers.
    pub fn freeze(&mut self) {
        self.process.signal(Signal::STOP);
    }

    pub fn thaw(&mut self) {
        self.process.signal(Signal::CONT);
    }
}

/// Kafka's tool takes seconds, and what it writes depends on the broker's number alone.
fn format_storage(folder: &Path, node: usize) {
    static FORMATTED: [OnceLock<PathBuf>; 3] = [const { OnceLock::new() }; 3];
    let formatted = FORMATTED[node - 1].get_or_init(|| {
        let format = java(folder)
            .args([
                "kafka.tools.StorageTool",
                "format",
                "--cluster-id",
                "5L6g3nShT-eMCtK--X86sw",
                "--config",
            ])
            .arg(folder.join("server.properties"))
            .output()
            .expect("run java");
        assert!(
            format.status.success(),
            "format the storage: {}",
            String::from_utf8_lossy(&format.stdout)
        );
        let kept = new_folder("kafka-storage").join("data");
        fs::rename(folder.join("data"), &kept).expect("keep the storage");
        kept
    });
    let copied = Command::new("cp")
        .arg("-r")
        .args([formatted, folder])
        .status();
    assert!(
        copied.is_ok_and(|code| code.success()),
        "copy {formatted:?}"
    );
}

fn broker(folder: &Path) -> Process {
    let log = folder.join("log");
    Process::start(
        java(folder)
            .arg("kafka.Kafka")
            .arg(folder.join("server.properties")),
        &log,
        &log,
        "KILL",
    )
    .expect("start Kafka")
}

pub fn java(folder: &Path) -> Command {
    let mut java = Command::new("java");
    let logging = format!(
        "-Dlog4j2.configurationFile={}",
        services::root()
            .join("scripts/lib/services/kafka/log4j2.properties")
            .display()
    );
    java.current_dir(folder)
        // Quick to start, on few cores, beside the tests.
        .args([
            "-Xms128m",
            "-Xmx384m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-XX:+UnlockDiagnosticVMOptions",
            "-XX:-BytecodeVerificationRemote",
            &logging,
            "-cp",
        ])
        .arg(Path::new(services::setting("WALPOST_TEST_KAFKA_LIBS")).join("*"));
    java
}

/// As many tests can break their connection at the same time.
const LISTENERS: usize = 6;

/// A broker that all tests share; each has a listener of its own behind a proxy of its own.
struct Pool {
    server: KafkaServer,
    free: Mutex<Vec<Proxy>>,
    returned: Condvar,
}

static POOL: LazyLock<Pool> = LazyLock::new(|| {
    let (server, free) = KafkaServer::proxied(LISTENERS);
    Pool {
        server,
        free: Mutex::new(free),
        returned: Condvar::new(),
    }
});

/// A way to Kafka that can be broken, without harm to other tests.
pub struct Breakable {
    proxy: Option<Proxy>,
}

impl Breakable {
    pub fn take() -> Breakable {
        let free = POOL.free.lock().expect("no panic under this lock");
        let mut free = POOL
            .returned
            .wait_while(free, |free| free.is_empty())
            .expect("no panic under this lock");
        Breakable { proxy: free.pop() }
    }

    /// The cluster by its undisturbed way.
    pub fn kafka(&self) -> Arc<Kafka> {
        POOL.server.kafka.clone()
    }

    /// Who wrote the topic's records.
    pub fn batches(&self, topic: &str) -> Batches {
        POOL.server.batches(topic)
    }

    pub fn proxy(&self) -> &Proxy {
        self.proxy.as_ref().expect("kept until dropped")
    }
}

impl Drop for Breakable {
    fn drop(&mut self) {
        if let Some(proxy) = self.proxy.take() {
            proxy.forward();
            proxy.stop_counting();
            proxy.reset();
            proxy.reset_swallowed();
            // Long enough for every thread of the proxy to see it, before the next test comes.
            std::thread::sleep(Duration::from_millis(100));
            POOL.free
                .lock()
                .expect("no panic under this lock")
                .push(proxy);
            POOL.returned.notify_one();
        }
    }
}
