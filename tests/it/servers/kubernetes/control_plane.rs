//! A real etcd, API server and controller manager on loopback, with `kubectl` and `helm` from the PATH.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use openssl::rsa::Rsa;
use serde_json::{Value, json};

use crate::harness::{
    free_port,
    process::{Process, new_folder},
    until, uuid,
};

pub struct ControlPlane {
    pub client: Client,
    _servers: Vec<Process>,
}

/// Runs the command-line clients as the cluster's administrator.
#[derive(Clone)]
pub struct Client {
    pub folder: PathBuf,
}

impl ControlPlane {
    pub fn start() -> ControlPlane {
        let folder = new_folder("kubernetes");
        let (store, peers, port, token) = (free_port(), free_port(), free_port(), uuid());
        let access = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": format!("https://127.0.0.1:{port}"), "insecure-skip-tls-verify": true}}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        });
        let key = Rsa::generate(2048).and_then(|key| key.private_key_to_pem());
        for (name, content) in [
            ("access", access.to_string().into_bytes()),
            ("tokens", format!("{token},admin,1,system:masters").into()),
            ("accounts.key", key.expect("a key")),
        ] {
            fs::write(folder.join(name), content).expect("write a file");
        }
        let (store, peers) = (
            format!("http://127.0.0.1:{store}"),
            format!("http://127.0.0.1:{peers}"),
        );
        let mut servers = vec![
            server(
                &folder,
                &format!(
                    "etcd --data-dir etcd --listen-client-urls {store} --advertise-client-urls {store} --listen-peer-urls {peers}"
                ),
            ),
            server(
                &folder,
                &format!(
                    "kube-apiserver --etcd-servers {store} --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port {port}
                     --endpoint-reconciler-type none --cert-dir certificates --token-auth-file tokens --authorization-mode RBAC
                     --service-cluster-ip-range 10.0.0.0/24 --service-account-issuer https://localhost
                     --service-account-key-file accounts.key --service-account-signing-key-file accounts.key"
                ),
            ),
        ];
        let client = Client { folder };
        until("the API server is ready", 60, || {
            client.try_kubectl(&["get", "namespace", "default"])
        });
        servers.push(server(
            &client.folder,
            "kube-controller-manager --kubeconfig access --secure-port 0 --leader-elect=false
             --controllers deployment,replicaset,disruption,job,serviceaccount,garbagecollector",
        ));
        ControlPlane {
            client,
            _servers: servers,
        }
    }
}

fn server(folder: &Path, line: &str) -> Process {
    let mut words = line.split_whitespace();
    let program = words.next().expect("a program");
    let log = folder.join(format!("{program}.log"));
    let mut command = Command::new(program);
    Process::start(command.args(words).current_dir(folder), &log, &log, "KILL")
        .unwrap_or_else(|error| panic!("{program}: {error}; scripts/trials/kubernetes installs it"))
}

impl Client {
    fn output(&self, program: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new(program);
        command.args(arguments).current_dir(&self.folder);
        command
            .env("KUBECONFIG", "access")
            .env("HOME", &self.folder);
        command.output().expect("run a client")
    }

    /// Returns what it printed. Pod Security only warns of a Deployment, so a warning fails too.
    #[track_caller]
    pub fn run(&self, program: &str, arguments: &[&str]) -> String {
        let output = self.output(program, arguments);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && !errors.contains("PodSecurity"),
            "{program} {arguments:?}: {errors}"
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub fn try_kubectl(&self, arguments: &[&str]) -> Option<Vec<u8>> {
        let output = self.output("kubectl", arguments);
        output.status.success().then_some(output.stdout)
    }

    pub fn get(&self, what: &str) -> Option<Value> {
        serde_json::from_slice(&self.try_kubectl(&["get", what, "-o", "json"])?).ok()
    }

    pub fn apply(&self, object: &Value) {
        fs::write(self.folder.join("object.json"), object.to_string()).expect("write a file");
        self.run("kubectl", &["apply", "-f", "object.json"]);
    }
}
