//! The daily audit of the chart and of the deb. `scripts/trials/kubernetes` also gives the CronJob to a real API server.

use std::{fs, process::Command};

use crate::{
    commands::find::publish,
    harness::{Scene, not_run, process::new_folder, services::root, walpost::BINARY},
};

/// Returns the text of a file below `docker/`.
fn shipped(path: &str) -> String {
    fs::read_to_string(root().join("docker").join(path)).expect(path)
}

fn after<'a>(text: &'a str, start: &str) -> &'a str {
    let (_, rest) = text.split_once(start).expect(start);
    rest.lines().next().expect("a line")
}

#[test]
fn systemd_accepts_the_service_and_its_timer() {
    let folder = new_folder("units");
    let binary = BINARY.to_str().expect("a path");
    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--man=no"]);
    for name in ["walpost-audit.service", "walpost-audit.timer"] {
        let unit = shipped(&format!("systemd/{name}"));
        let file = folder.join(name);
        fs::write(&file, unit.replace("/usr/bin/walpost", binary)).expect("write a unit");
        verify.arg(file);
    }
    let Ok(output) = verify.output() else {
        return not_run("systemd-analyze");
    };
    // An unknown key is only a warning. Other units of this machine may have some too.
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && !said.contains("walpost-audit"),
        "{said}"
    );
}

#[test]
fn the_scheduled_command_succeeds_until_an_event_is_lost() {
    let values = shipped("helm/walpost/values.yaml");
    let flags = after(&values, "args: [").trim_end_matches(']').split(", ");
    let arguments: Vec<_> = ["audit"].into_iter().chain(flags).collect();
    let service = shipped("systemd/walpost-audit.service");
    let of_service = after(&service, "/etc/walpost/walpost.toml ");
    assert_eq!(arguments.join(" "), of_service);

    let scene = Scene::new();
    let walpost = scene.ready(1);
    scene.insert("a", 2);
    publish(&scene, &walpost);
    walpost.command(&arguments).expect(0, &["2 found"]);

    // The previous day's audit may have found this row pending.
    scene.sql.run(
        "BEGIN; SELECT walpost.quiet();
         INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload, occurred_at)
           VALUES ('order', 'b', 'T', '{}', now() - interval '25 hours');
         COMMIT",
    );
    scene.insert("a", 1);
    publish(&scene, &walpost);
    let audit = walpost.command(&arguments);
    audit.expect(3, &["1 missing", "walpost dead-letters resend"]);
}
