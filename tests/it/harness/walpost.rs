//! The binary under test: its configuration, its commands, its running processes, its HTTP side.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process::Command,
    sync::{
        LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use serde_json::Value;

use super::{
    free_port,
    process::{Process, new_folder},
    run::{Output, Run},
    services, until,
};

/// The token for changes over HTTP, and the name of its file.
const ADMIN_TOKEN: &str = "admin-token";

/// The program as it was when the tests began: a build meanwhile changes nothing. `WALPOST_TEST_BINARY`
/// names another one, such as the release build.
pub static BINARY: LazyLock<PathBuf> = LazyLock::new(|| {
    let given = std::env::var_os("WALPOST_TEST_BINARY").map(PathBuf::from);
    let binary = given.unwrap_or_else(|| env!("CARGO_BIN_EXE_walpost").into());
    let copy = new_folder("binary").join("walpost");
    // By another process: one that we start meanwhile would have the file open to write for a moment.
    let copied = Command::new("cp").args([&binary, &copy]).status();
    assert!(copied.is_ok_and(|code| code.success()), "copy {binary:?}");
    copy
});

#[track_caller]
fn finish(line: String, mut run: Run) -> Output {
    Output {
        line,
        code: run.wait(60),
        out: run.out(),
        err: run.log(),
    }
}

/// One configuration in one folder.
pub struct Walpost {
    pub folder: PathBuf,
    /// Section → key → TOML.
    settings: BTreeMap<String, BTreeMap<String, String>>,
    /// `[[outbox]]` tables, instead of section `outbox`.
    outbox: Option<String>,
    /// Tables that have the settings of section `outbox`, too.
    more_tables: Vec<String>,
    environment: BTreeMap<String, String>,
    calls: AtomicUsize,
    /// `run` ends where it would wait for an operator.
    pub exits_on_stop: bool,
}

impl Walpost {
    /// With an HTTP port of its own and nothing else set.
    pub fn new() -> Walpost {
        let folder = new_folder("walpost");
        let mut walpost = Walpost {
            folder,
            settings: BTreeMap::new(),
            outbox: None,
            more_tables: Vec::new(),
            environment: BTreeMap::new(),
            calls: AtomicUsize::new(0),
            exits_on_stop: true,
        };
        walpost.set("http.listen", format!("127.0.0.1:{}", free_port()));
        // No test may find the credentials of the machine that runs it.
        walpost.environment("AWS_EC2_METADATA_DISABLED", "true");
        walpost
    }

    /// A second publisher with the same configuration and its own HTTP port.
    pub fn twin(&self) -> Walpost {
        let mut twin = Walpost::new();
        let http = twin.settings.remove("http").unwrap_or_default();
        twin.settings.clone_from(&self.settings);
        twin.outbox.clone_from(&self.outbox);
        twin.more_tables.clone_from(&self.more_tables);
        twin.environment.clone_from(&self.environment);
        twin.settings.entry("http".into()).or_default().extend(http);
        twin.write();
        twin
    }

    /// Sets `section.key`, e.g. `delivery.in_flight_rows` or `kafka.properties.linger.ms`; the outbox table is section `outbox`.
    pub fn set(&mut self, path: &str, value: impl Into<Value>) -> &mut Self {
        let (section, key) = split(path);
        // JSON's strings, numbers, booleans and arrays are TOML's too.
        let text = value.into().to_string();
        self.settings
            .entry(section.into())
            .or_default()
            .insert(format!("{key:?}"), text);
        self.write();
        self
    }

    /// Reaches Kafka by the listener where rights count.
    pub fn log_in_as_alice(&mut self) -> &mut Self {
        self.set("kafka.brokers", services::setting("KAFKA_SASL_BROKERS"))
            .set("kafka.properties.security.protocol", "SASL_PLAINTEXT")
            .set("kafka.properties.sasl.mechanism", "PLAIN")
            .set("kafka.properties.sasl.username", "alice")
            .set("kafka.properties.sasl.password", "alice-secret")
    }

    /// These tables, as TOML, instead of what section `outbox` says.
    pub fn outbox(&mut self, toml: impl Into<String>) -> &mut Self {
        self.outbox = Some(toml.into());
        self.write();
        self
    }

    /// Section `outbox` counts for each of these tables.
    pub fn tables(&mut self, tables: &[&str]) -> &mut Self {
        self.more_tables = tables[1..].iter().map(|table| (*table).into()).collect();
        self.set("outbox.table", tables[0])
    }

    pub fn unset(&mut self, path: &str) -> &mut Self {
        let (section, key) = split(path);
        self.settings
            .entry(section.into())
            .or_default()
            .remove(&format!("{key:?}"));
        self.write();
        self
    }

    /// A variable for every command from now on; nothing else of ours or of libpq's is passed on.
    pub fn environment(&mut self, name: &str, value: &str) -> &mut Self {
        self.environment.insert(name.into(), value.into());
        self
    }

    fn write(&self) {
        let mut text = String::new();
        let replaced = |section: &str| section == "outbox" && self.outbox.is_some();
        for (section, entries) in self.settings.iter().filter(|(s, _)| !replaced(s)) {
            text += &if section == "outbox" {
                "[[outbox]]\n".to_owned()
            } else {
                format!("[{section}]\n")
            };
            for (key, value) in entries {
                text += &format!("{key} = {value}\n");
            }
        }
        for table in self.more_tables.iter().filter(|_| self.outbox.is_none()) {
            text += &format!("[[outbox]]\ntable = {table:?}\n");
            for (key, value) in &self.settings["outbox"] {
                if key != "\"table\"" {
                    text += &format!("{key} = {value}\n");
                }
            }
        }
        text.extend(self.outbox.as_deref());
        fs::write(self.file(), text).expect("write walpost.toml");
        // It has a password.
        fs::set_permissions(self.file(), fs::Permissions::from_mode(0o600)).expect("chmod");
    }

    pub fn file(&self) -> PathBuf {
        self.folder.join("walpost.toml")
    }

    /// A command to its end, at most 60 s.
    #[track_caller]
    pub fn command(&self, arguments: &[&str]) -> Output {
        finish(arguments.join(" "), self.spawn(arguments))
    }

    /// `init`, which has to work.
    #[track_caller]
    pub fn init(&self) -> Output {
        self.command(&["init", "--create-table"]).expect(0, &[])
    }

    /// `run` in the background.
    pub fn start(&self) -> Run {
        self.spawn(&["run"])
    }

    /// `run`, which is expected to end by itself.
    #[track_caller]
    pub fn run_to_end(&self) -> Output {
        self.command(&["run"])
    }

    /// Any command in the background; arguments that start with `--` may come before it.
    pub fn spawn(&self, arguments: &[&str]) -> Run {
        let mut command = Command::new(&*BINARY);
        command.arg("--config").arg(self.file()).args(arguments);
        if self.exits_on_stop && arguments.contains(&"run") {
            command.arg("--exit-on-stop");
        }
        self.launch(command)
    }

    /// The same on a terminal; `line` is for a shell. The screen is the run's `out`.
    pub fn on_terminal(&self, line: &str) -> Run {
        let line = format!("stty cols 120 rows 40; exec \"$BINARY\" --config walpost.toml {line}");
        let mut command = Command::new("script");
        command
            .args(["--quiet", "--return", "--command", &line, "/dev/null"])
            .envs([("TERM", "xterm"), ("SHELL", "/bin/sh")])
            .env("BINARY", &*BINARY);
        self.launch(command)
    }

    /// A line for a shell that finds the binary as `walpost`, to its end.
    #[track_caller]
    pub fn in_shell(&self, line: &str) -> Output {
        finish(line.to_owned(), self.spawn_in_shell(line))
    }

    /// The same in the background.
    pub fn spawn_in_shell(&self, line: &str) -> Run {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", line]);
        command.env("PATH", BINARY.parent().expect("a folder"));
        self.launch(command)
    }

    fn launch(&self, mut command: Command) -> Run {
        let n = self.calls.fetch_add(1, Ordering::Relaxed);
        let ours = |name: &str| {
            name.starts_with("WALPOST_")
                || name.starts_with("PG")
                || name.starts_with("KAFKA_")
                || name.starts_with("AWS_")
                || name == "DATABASE_URL"
        };
        for (name, _) in std::env::vars_os().filter(|(name, _)| ours(&name.to_string_lossy())) {
            command.env_remove(name);
        }
        command.current_dir(&self.folder).envs(&self.environment);
        let (out, log) = (
            self.folder.join(format!("{n}.out")),
            self.folder.join(format!("{n}.err")),
        );
        let process = Process::start(&mut command, &out, &log, "KILL").expect("start walpost");
        Run { process, out, log }
    }

    /// Of its HTTP side.
    pub fn address(&self) -> String {
        let listen = &self.settings["http"]["\"listen\""];
        listen.trim_matches('"').to_owned()
    }

    /// (status, body) of a GET; `None` when nobody listens.
    pub fn get(&self, path: &str) -> Option<(u16, String)> {
        self.request("GET", path, &[], "")
    }

    /// (status, body) of a POST with these headers.
    #[track_caller]
    pub fn post(&self, path: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
        self.request("POST", path, headers, body)
            .expect("an answer to a POST")
    }

    /// Gives the publisher a token for changes over HTTP, which all requests have from now on.
    pub fn allow_changes(&mut self) {
        let file = self.folder.join(ADMIN_TOKEN);
        std::fs::write(&file, ADMIN_TOKEN).expect("write the token");
        self.set("http.admin_token_file", file.to_str().expect("a path"));
    }

    /// The address as `Host`, unless the headers name one.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Option<(u16, String)> {
        let address = self.address();
        let mut stream = TcpStream::connect(&address).ok()?;
        stream
            .set_read_timeout(Some(Duration::from_secs(15)))
            .expect("a timeout");
        let mut head = format!("{method} {path} HTTP/1.0\r\n");
        if !headers.iter().any(|(name, _)| *name == "Host") {
            head += &format!("Host: {address}\r\n");
        }
        if self.folder.join(ADMIN_TOKEN).exists() {
            head += &format!("Authorization: Bearer {ADMIN_TOKEN}\r\n");
        }
        for (name, value) in headers {
            head += &format!("{name}: {value}\r\n");
        }
        if !body.is_empty() {
            head += &format!("Content-Length: {}\r\n", body.len());
        }
        write!(stream, "{head}\r\n{body}").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    /// The status code of `/ready`.
    pub fn ready(&self) -> Option<u16> {
        Some(self.get("/ready")?.0)
    }

    #[track_caller]
    pub fn wait_ready(&self) {
        until("/ready answers 200", 60, || {
            (self.ready() == Some(200)).then_some(())
        });
    }

    /// `GET /api/status`.
    #[track_caller]
    pub fn api_status(&self) -> Value {
        let (code, body) = self.get("/api/status").expect("GET /api/status");
        assert_eq!(code, 200, "{body}");
        serde_json::from_str(&body).expect("JSON from /api/status")
    }

    /// The sum of a metric's samples whose labels contain `labels`; `None` when there is no such sample.
    #[track_caller]
    pub fn metric(&self, name: &str, labels: &str) -> Option<f64> {
        let (code, body) = self.get("/metrics").expect("GET /metrics");
        assert_eq!(code, 200, "{body}");
        let sample = |line: &str| {
            let (series, value) = line.rsplit_once(' ')?;
            let (series_name, its_labels) = series.split_once('{').unwrap_or((series, ""));
            (series_name == name && its_labels.contains(labels))
                .then(|| value.parse::<f64>().ok())?
        };
        body.lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(sample)
            .reduce(|a, b| a + b)
    }
}

fn split(path: &str) -> (&str, &str) {
    for section in [
        "kafka.properties",
        "kafka.property_files",
        "kafka.token",
        "outbox.columns",
    ] {
        if let Some(property) = path.strip_prefix(section).and_then(|p| p.strip_prefix('.')) {
            return (section, property);
        }
    }
    path.split_once('.')
        .unwrap_or_else(|| panic!("{path:?} is no section.key"))
}
