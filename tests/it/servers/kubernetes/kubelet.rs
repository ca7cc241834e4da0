//! Stands in for scheduler and kubelet, as a real one takes over the machine. Each pod is a real walpost process with the
//! pod's arguments, variables and files, and its readiness is the answer to the pod's own probe.

use std::{
    collections::HashMap,
    fs,
    io::{Read as _, Write as _},
    net::TcpStream,
    path::PathBuf,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::control_plane::Client;
use crate::harness::{
    free_port, pass,
    process::{Process, new_folder},
    walpost::BINARY,
};

/// Keeps a deleted pod visible until its process has ended.
const FINALIZER: &str = "walpost/kubelet";

pub struct Kubelet {
    halt: Arc<AtomicBool>,
    thread: JoinHandle<Vec<i32>>,
}

impl Kubelet {
    pub fn start(client: Client) -> Kubelet {
        let halt = Arc::new(AtomicBool::new(false));
        let halted = halt.clone();
        let thread = thread::spawn(move || {
            let (mut pods, mut codes) = (HashMap::new(), Vec::new());
            while !halted.load(Relaxed) {
                let listed = client.get("pods").unwrap_or_default();
                for object in listed["items"].as_array().into_iter().flatten() {
                    let name = text(&object["metadata"]["name"]).to_owned();
                    let pod = pods
                        .entry(name)
                        .or_insert_with(|| Pod::start(&client, object));
                    codes.extend(pod.follow(&client, object));
                }
                pass(300);
            }
            codes
        });
        Kubelet { halt, thread }
    }

    /// Returns the exit codes of the processes whose pods were deleted.
    pub fn stop(self) -> Vec<i32> {
        self.halt.store(true, Relaxed);
        self.thread.join().expect("the kubelet")
    }
}

struct Pod {
    name: String,
    command: Command,
    process: Process,
    log: PathBuf,
    port: u16,
    reported: Value,
    is_stopping: bool,
}

impl Pod {
    /// The pod's mounts are folders of its own, and its port is a free one.
    fn start(client: &Client, object: &Value) -> Pod {
        let name = text(&object["metadata"]["name"]).to_owned();
        let (root, port) = (new_folder(&name), free_port());
        let container = &object["spec"]["containers"][0];
        let mounts = list(&container["volumeMounts"]);
        let local = |content: &str| {
            let paths = mounts.iter().map(|mount| text(&mount["mountPath"]));
            let moved = paths.fold(content.to_owned(), |content, path| {
                content.replace(path, &format!("{}{path}", root.display()))
            });
            moved.replace("0.0.0.0:9464", &format!("127.0.0.1:{port}"))
        };
        for mount in mounts {
            let mut volumes = list(&object["spec"]["volumes"]).iter();
            let volume = volumes.find(|volume| volume["name"] == mount["name"]);
            let folder = PathBuf::from(local(text(&mount["mountPath"])));
            fs::create_dir_all(&folder).expect("create a folder");
            for (file, content) in files(client, volume.expect("a volume")) {
                fs::write(folder.join(file), local(&content)).expect("write a file");
            }
        }
        let mut command = Command::new(&*BINARY);
        command
            .env_clear()
            .args(list(&container["args"]).iter().map(text));
        for variable in list(&container["env"]) {
            command.env(text(&variable["name"]), local(text(&variable["value"])));
        }
        if object["spec"]["restartPolicy"] == "Always" {
            let finalizers = json!({"metadata": {"finalizers": [FINALIZER]}});
            patch(client, &name, &[], &finalizers);
        }
        let log = root.join("log");
        Pod {
            name,
            process: Process::start(&mut command, &log, &log, "KILL").expect("start walpost"),
            command,
            log,
            port,
            reported: Value::Null,
            is_stopping: false,
        }
    }

    /// Brings the process and the pod's status in step. Returns the exit code once a deleted pod has ended.
    fn follow(&mut self, client: &Client, object: &Value) -> Option<i32> {
        let ended = self.process.ended();
        if object["spec"]["restartPolicy"] == "Never" {
            let phase = match ended {
                None => "Running",
                Some(status) if status.success() => "Succeeded",
                Some(_) => "Failed",
            };
            self.report(client, json!({"phase": phase}));
        } else if !object["metadata"]["deletionTimestamp"].is_null() {
            if !self.is_stopping {
                self.is_stopping = true;
                self.process.signal(Signal::TERM);
            }
            let status = ended?;
            patch(
                client,
                &self.name,
                &[],
                &json!({"metadata": {"finalizers": null}}),
            );
            return Some(status.code().unwrap_or(-1));
        } else if let Some(status) = ended {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let last = log.lines().last().unwrap_or_default();
            println!("{} starts again after {status}: {last}", self.name);
            self.process = Process::start(&mut self.command, &self.log, &self.log, "KILL")
                .expect("start walpost");
        } else {
            let container = &object["spec"]["containers"][0];
            let is_ready = self.passes(&container["readinessProbe"]);
            assert!(!is_ready || self.passes(&container["livenessProbe"]));
            let status = if is_ready { "True" } else { "False" };
            let conditions = [json!({"type": "Ready", "status": status})];
            self.report(
                client,
                json!({"phase": "Running", "conditions": conditions}),
            );
        }
        None
    }

    fn report(&mut self, client: &Client, status: Value) {
        if status != self.reported {
            let change = json!({"status": status});
            patch(client, &self.name, &["--subresource=status"], &change);
            self.reported = status;
        }
    }

    /// The kubelet names the pod's address as the host.
    fn passes(&self, probe: &Value) -> bool {
        let path = text(&probe["httpGet"]["path"]);
        let ask = || {
            let mut stream = TcpStream::connect(("127.0.0.1", self.port))?;
            stream.set_read_timeout(Some(Duration::from_secs(10)))?;
            write!(stream, "GET {path} HTTP/1.0\r\nHost: 10.1.2.3:9464\r\n\r\n")?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).map(|_| answer)
        };
        ask().is_ok_and(|answer| answer.split(' ').nth(1) == Some("200"))
    }
}

/// Names and contents of the files of a ConfigMap or a Secret.
fn files(client: &Client, volume: &Value) -> Vec<(String, String)> {
    let secret = volume["secret"]["secretName"].as_str();
    let what = match secret {
        Some(name) => format!("secret/{name}"),
        None => format!("configmap/{}", text(&volume["configMap"]["name"])),
    };
    let object = client.get(&what).expect("the volume's source");
    let content = |value: &Value| match secret {
        Some(_) => {
            String::from_utf8(BASE64_STANDARD.decode(text(value)).expect("base64")).expect("text")
        }
        None => text(value).to_owned(),
    };
    let data = object["data"].as_object().expect("files").iter();
    data.map(|(name, value)| (name.clone(), content(value)))
        .collect()
}

/// The pod may be gone meanwhile.
fn patch(client: &Client, pod: &str, options: &[&str], change: &Value) {
    let change = change.to_string();
    client.try_kubectl(
        &[
            &["patch", "pod", pod, "--type=merge", "-p", &change],
            options,
        ]
        .concat(),
    );
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn list(value: &Value) -> &[Value] {
    value.as_array().expect("an array")
}
