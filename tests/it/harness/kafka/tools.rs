//! Kafka's command-line tools, for the commands that walpost prints.

use std::{env, fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use super::Kafka;
use crate::harness::{kafka_server::java, services};

impl Kafka {
    /// Runs a printed command as an administrator, in `folder`.
    #[track_caller]
    pub fn run_tool(&self, folder: &Path, command: &str) {
        // The shared broker has its administrator on the listener without a login.
        let command = command.replace(services::setting("KAFKA_SASL_BROKERS"), &self.brokers);
        let done = Command::new("/bin/sh")
            .args(["-c", &command])
            .current_dir(folder)
            .env("PATH", install_tools(folder))
            .output()
            .expect("a shell");
        assert!(done.status.success(), "{command}: {done:?}");
    }
}

/// Writes Kafka's scripts and an administrator's empty login into `folder`. Returns a `PATH` that has it.
fn install_tools(folder: &Path) -> String {
    let java = java(folder);
    let options = Vec::from_iter(java.get_args().map(|word| format!("{word:?}"))).join(" ");
    for (name, class) in [
        ("kafka-topics.sh", "org.apache.kafka.tools.TopicCommand"),
        ("kafka-acls.sh", "org.apache.kafka.tools.AclCommand"),
        ("kafka-configs.sh", "org.apache.kafka.tools.ConfigCommand"),
        (
            "kafka-transactions.sh",
            "org.apache.kafka.tools.TransactionsCommand",
        ),
    ] {
        let script = folder.join(name);
        fs::write(
            &script,
            format!("#!/bin/sh\nexec java {options} {class} \"$@\"\n"),
        )
        .expect(name);
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("chmod");
    }

    fs::write(folder.join("admin.properties"), "").expect("write the login");
    format!("{}:{}", folder.display(), env::var("PATH").expect("a PATH"))
}
