//! The CronJob and the systemd units of `docs/operate/find.md`. `scripts/trials/kubernetes` also gives the CronJob to a real API server.

use std::{fs, process::Command};

use walpost::cli::docs::Page;

use crate::{
    commands::find::publish,
    harness::{Scene, not_run, process::new_folder, walpost::BINARY},
};

fn blocks(language: &str) -> Vec<&'static str> {
    let fence = format!("```{language}\n");
    let blocks = Page::Find.text().split(&fence).skip(1);
    blocks.filter_map(|text| text.split("```").next()).collect()
}

pub fn cron_job() -> &'static str {
    blocks("yaml")[0]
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
    let units = blocks("ini");
    assert_eq!(units.len(), 2);
    for unit in units {
        let file = folder.join(after(unit, "# /etc/systemd/system/"));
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
    let arguments = after(cron_job(), "args: [").trim_end_matches(']');
    let arguments: Vec<_> = arguments.split(", ").collect();
    let of_service = after(blocks("ini")[0], "/etc/walpost/walpost.toml ");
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
