//! The tutorial's commands, pasted into one shell, print what the page shows.

use std::{
    fs,
    io::Write as _,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use regex::Regex;
use rustix::process::{Pid, Signal, kill_process};
use walpost::cli::docs::Page;

use crate::harness::{
    Scene, free_port, postgres::bin, process::new_folder, services, until, walpost::BINARY,
};

const TOPIC: &str = "outbox.event.order";

/// Commands that only read, which the page tells its reader to repeat.
const QUERIES: [&str; 3] = [
    "sql \"SELECT",
    "walpost status",
    "walpost dead-letters list",
];

/// A block of commands, and the output below it.
struct Step<'a> {
    commands: &'a str,
    output: Option<&'a str>,
}

impl Step<'_> {
    fn is_query(&self) -> bool {
        let mut lines = self.commands.lines();
        lines.all(|line| QUERIES.iter().any(|query| line.starts_with(query)))
    }

    /// Compares word by word; `…` matches any text.
    fn shows(&self, printed: &str) -> bool {
        let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        self.output.is_none_or(|output| {
            let pattern = regex::escape(&words(output)).replace('…', ".*");
            let pattern = Regex::new(&format!("^{pattern}$")).expect("a pattern");
            pattern.is_match(&words(printed))
        })
    }
}

fn parse_steps(page: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n') {
            Some(("sh", commands)) => steps.push(Step {
                commands,
                output: None,
            }),
            Some(("text", output)) => steps.last_mut().expect("commands").output = Some(output),
            _ => panic!("neither commands nor output: {block}"),
        }
    }
    steps
}

/// A bash that exits at the first failure, and kills its jobs when its input closes.
struct Shell {
    bash: Child,
    folder: PathBuf,
}

impl Shell {
    /// Stands in for the page's first block, with the shared servers and this test's names.
    fn start(scene: &Scene) -> Shell {
        let folder = new_folder("tutorial");
        let path = std::env::var("PATH").expect("a path");
        let (walpost, postgres) = (BINARY.with_file_name(""), bin(""));
        let path = format!("{}:{}:{path}", walpost.display(), postgres.display());
        let finds_cache = |name: &str| ["HOME", "XDG_CACHE_HOME"].contains(&name);
        let bash = Command::new("bash")
            .env_clear()
            .envs(std::env::vars().filter(|(name, _)| finds_cache(name)))
            .env("PATH", path)
            .env("services", services::root().join("scripts/services"))
            .env("DATABASE_URL", scene.server.url(&scene.tag))
            .env("KAFKA_BROKERS", &scene.brokers)
            .env("HTTP_LISTEN", format!("127.0.0.1:{}", free_port()))
            .env("WALPOST_POSTGRES__SLOT", &scene.tag)
            .current_dir(&folder)
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("start bash");
        let mut shell = Shell { bash, folder };
        shell.paste("set -eu; trap 'kill -9 $(jobs -p)' EXIT\n");
        shell
    }

    /// Runs the commands, and returns what they print.
    fn paste(&mut self, commands: &str) -> String {
        let input = self.bash.stdin.as_mut().expect("a pipe");
        writeln!(input, "{{ {commands}}} < /dev/null &> printed; : > done").expect("write to bash");
        let has_failed = until(format_args!("this ends: {commands}"), 60, || {
            let has_exited = self.bash.try_wait().expect("wait for bash").is_some();
            (has_exited || fs::remove_file(self.folder.join("done")).is_ok()).then_some(has_exited)
        });
        let printed = fs::read_to_string(self.folder.join("printed")).expect("the output");
        println!("{commands}{printed}");
        assert!(!has_failed, "a command failed");
        printed
    }
}

impl Drop for Shell {
    /// Sends SIGTERM, because a shell whose command hangs does not read its input.
    fn drop(&mut self) {
        if let Ok(None) = self.bash.try_wait() {
            let _ = kill_process(Pid::from_child(&self.bash), Signal::TERM);
            let _ = self.bash.wait();
        }
    }
}

#[test]
fn each_step_prints_what_the_page_shows() {
    let scene = Scene::new();
    let tag = &scene.tag;
    let topic = format!("outbox.event.{tag}");
    // Topics, groups and slots are shared with other tests.
    let page = Page::Tutorial
        .text()
        .replace(TOPIC, &topic)
        .replace("'order'", &format!("'{tag}'"))
        .replace("aggregate_type:order", &format!("aggregate_type:{tag}"))
        .replace("slot walpost", &format!("slot {tag}"))
        .replace("inventory", tag);
    let [up, steps @ .., down] = &parse_steps(&page)[..] else {
        panic!("the page has no steps");
    };
    assert!(up.commands.contains("\" up ") && down.commands.contains("\" down "));
    let mut shell = Shell::start(&scene);
    for step in steps {
        let expected = step.output.unwrap_or_default();
        until(format_args!("it prints {expected}"), 30, || {
            let is_shown = step.shows(&shell.paste(step.commands));
            assert!(is_shown || step.is_query(), "the page shows {expected}");
            is_shown.then_some(())
        });
    }
    scene.kafka.delete(&[topic]);
}
