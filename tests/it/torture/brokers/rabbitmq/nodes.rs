//! The nodes that `scripts/services` runs in a folder, numbered from 1.

use std::{
    collections::HashMap,
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{rabbitmq::Broker, services, until};

pub struct Nodes {
    folder: PathBuf,
    settings: HashMap<String, String>,
}

impl Nodes {
    pub fn in_folder(folder: PathBuf) -> Nodes {
        let settings = services::read(&folder.join("env"));
        Nodes { folder, settings }
    }

    pub fn setting(&self, name: &str) -> &str {
        &self.settings[name]
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        let api = self.setting("WALPOST_TEST_RABBITMQ_API");
        let urls = self.setting("RABBITMQ_URLS").split(',');
        urls.map(|url| Broker::at(url, api).address()).collect()
    }

    pub fn count(&self) -> usize {
        self.setting("RABBITMQ_URLS").split(',').count()
    }

    pub fn log(&self, node: usize) -> PathBuf {
        self.home(node).join("log")
    }

    pub fn kill(&self, node: usize) {
        self.services("kill-rabbitmq", node);
    }

    /// Returns when the node has shut down in order.
    pub fn stop(&self, node: usize) {
        self.signal(node, Signal::TERM);
        until("the node has stopped", 120, || {
            self.pid(node).is_none().then_some(())
        });
    }

    /// Returns when the node takes connections.
    pub fn start(&self, node: usize) {
        self.services("start-rabbitmq", node);
    }

    pub fn signal(&self, node: usize, signal: Signal) {
        let pid = self.pid(node).expect("a node that runs");
        kill_process(pid, signal).expect("send a signal");
    }

    /// As `rabbitmqctl set_vm_memory_high_watermark` does.
    pub fn set_alarm(&self, node: usize, on: bool) {
        let share = if on { "0.0001" } else { "0.6" };
        let call = format!("vm_memory_monitor set_vm_memory_high_watermark [{share}]");
        until("the node takes a call", 60, || {
            self.call(node, &call).then_some(())
        });
    }

    /// Changes `max_message_size` until the next start. `false`: a node is away.
    pub fn limit_size(&self, bytes: u64) -> bool {
        let call = format!("persistent_term put [max_message_size, {bytes}]");
        (1..=self.count()).all(|node| self.call(node, &call))
    }

    /// Calls an Erlang function. `rabbitmqctl` would take a second of CPU for it.
    fn call(&self, node: usize, call: &str) -> bool {
        let port = self.folder.join(format!("rabbitmq-cluster-{node}.port"));
        let port = fs::read_to_string(port).expect("the node's port");
        let program = std::env::var_os("TORTURE_ERL_CALL").expect("scripts/torture sets it");
        let called = Command::new(program)
            // It has the cookie.
            .env("HOME", self.folder.join("rabbitmq"))
            .args(["-address", &format!("127.0.0.1:{}", port.trim())])
            .args(["-R", "-timeout", "5", "-a", call])
            .stderr(Stdio::null())
            .output();
        called.expect("run erl_call").stdout == b"ok"
    }

    fn home(&self, node: usize) -> PathBuf {
        self.folder.join(format!("rabbitmq/node-{node}"))
    }

    /// By the argument with which `scripts/services` marks the node's process.
    fn pid(&self, node: usize) -> Option<Pid> {
        let mark = format!("\0-walpost_node\0{}\0", self.home(node).display());
        let mut processes = fs::read_dir("/proc").expect("read /proc").flatten();
        processes.find_map(|process| {
            let pid = process.file_name().to_str()?.parse().ok()?;
            let line = fs::read_to_string(process.path().join("cmdline")).ok()?;
            line.contains(&mark).then(|| Pid::from_raw(pid))?
        })
    }

    fn services(&self, verb: &str, node: usize) {
        let done = Command::new(services::root().join("scripts/services"))
            .args([verb, &node.to_string(), "--dir"])
            .arg(&self.folder)
            .output()
            .expect("run scripts/services");
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "{verb} {node}: {said}");
    }
}
