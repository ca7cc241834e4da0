//! The findings as people read them: what is wrong, grouped by who repairs it, and one last line with
//! the sum and what comes next. Failures come first, and then warnings by their weight.

mod weight;

use std::fmt::Write as _;

use anstyle::{AnsiColor, Style};

use self::weight::Weight;
use crate::{
    base::{
        command_line::walpost,
        finding::{Finding, Level, Then},
        fix::RunAs,
    },
    config::Config,
    os::terminal::shown,
    sink::profile::Profile,
};

/// Who repairs it. A group is printed as a whole, so that it can be sent to that person.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Who {
    You,
    Superuser,
    DatabaseOwner,
    SchemaOwner,
    Owner,
    HandlerOwner,
    Broker,
    Application,
}

impl Who {
    const ALL: [Who; 8] = [
        Who::You,
        Who::Superuser,
        Who::DatabaseOwner,
        Who::SchemaOwner,
        Who::Owner,
        Who::HandlerOwner,
        Who::Broker,
        Who::Application,
    ];

    fn heading(self, config: &Config) -> String {
        match self {
            Who::You => "You".into(),
            Who::Superuser => "A superuser of PostgreSQL".into(),
            Who::DatabaseOwner => "The database's owner".into(),
            Who::SchemaOwner => "The owner of schema walpost".into(),
            Who::Owner => "The table's owner".into(),
            Who::HandlerOwner => "The owner of the consumer's table or function".into(),
            Who::Broker => format!("{}'s administrator", config.broker_title()),
            Who::Application => "The application that writes the rows".into(),
        }
    }

    fn of(finding: &Finding, config: &Config) -> Who {
        match finding.run_as {
            Some(RunAs::Walpost) => return Who::You,
            Some(RunAs::TableOwner) if finding.id == "consumer.privileges" => {
                return Who::HandlerOwner;
            }
            Some(RunAs::TableOwner) => return Who::Owner,
            Some(RunAs::SchemaOwner) => return Who::SchemaOwner,
            Some(RunAs::DatabaseOwner) => return Who::DatabaseOwner,
            Some(RunAs::Superuser) => return Who::Superuser,
            None => {}
        }
        // The other fixes are only text. None of these ids concerns the slot or its publication.
        let fix = finding.fix.as_deref().unwrap_or_default();
        let ours = ["set `", "`walpost ", "run `walpost ", "Run `walpost "];
        match finding.id {
            _ if ours.iter().any(|start| fix.starts_with(start)) => Who::You,
            "postgres.connect" | "postgres.primary" => Who::You,
            "table.types" | "table.rights" | "cleanup.rights" | "cleanup.index" => Who::Owner,
            "cleanup.sequence" | "cleanup.trigger" | "cleanup.vacuum" => Who::Owner,
            "table.index" | "delayed.columns" | "delayed.rights" | "delayed.index" => Who::Owner,
            "table.rows" | "table.delay" | "delayed.rows" => Who::Application,
            "table.insert_order" | "table.large_objects" | "table.quoted_json" => Who::Application,
            id if Profile::of(config).administrator_findings.contains(&id) => Who::Broker,
            id if id.starts_with("postgres.") => Who::Superuser,
            _ => Who::You,
        }
    }
}

/// Renders the whole report. With `all`, it also lists the checks that passed.
pub fn report(found: &[Finding], then: Then, config: &Config, all: bool) -> String {
    let mut text = String::new();
    let of = |level: Level| found.iter().filter(move |one| one.level == level);
    if all {
        of(Level::Pass).for_each(|one| put(&mut text, "", one));
        text.push('\n');
    }
    let wrong = |who: Who| {
        let mut wrong: Vec<_> = of(Level::Fail).chain(of(Level::Warn)).collect();
        wrong.retain(|one| Who::of(one, config) == who);
        // Two checks can fail for one cause.
        wrong.dedup_by(|a, b| a.message == b.message && a.fix == b.fix);
        wrong.sort_by_key(|one| rank(one));
        wrong
    };
    let mut groups = Who::ALL.map(|who| (who, wrong(who)));
    groups.sort_by_key(|(_, wrong)| wrong.first().map(|one| rank(one)));
    for (who, wrong) in groups.iter().filter(|(_, wrong)| !wrong.is_empty()) {
        let bold = Style::new().bold();
        let _ = writeln!(text, "{bold}{}:{bold:#}", who.heading(config));
        for (at, one) in wrong.iter().enumerate() {
            put(&mut text, "  ", one);
            // Several with one repair have it once.
            let next = wrong.get(at + 1);
            if next.is_none_or(|next| next.fix != one.fix) {
                put_fix(&mut text, one);
            }
        }
        text.push('\n');
    }
    let listed = groups.iter().flat_map(|(_, wrong)| wrong.iter().copied());
    let levels: Vec<Level> = listed.chain(of(Level::Pass)).map(|one| one.level).collect();
    let total = |level: Level| levels.iter().filter(|one| **one == level).count();
    let count = |level, one: &str, more: &str| match total(level) {
        0 => None,
        1 => Some(format!("1 {one}")),
        count => Some(format!("{count} {more}")),
    };
    let failures = count(Level::Fail, "failure", "failures");
    let is_sound = failures.is_none();
    let warnings = count(Level::Warn, "warning", "warnings");
    let passed = count(Level::Pass, "passed", "passed");
    let sums: Vec<_> = failures.into_iter().chain(warnings).chain(passed).collect();
    let folded = if all { "" } else { " (--all lists them)" };
    let _ = writeln!(
        text,
        "{}{folded}. {}",
        sums.join(", "),
        next(is_sound, then, found)
    );
    text
}

/// Returns the key by which findings are sorted. Failures keep the order of the checks, because an
/// early one can cause later ones.
fn rank(finding: &Finding) -> (Level, Option<Weight>) {
    let weight = (finding.level == Level::Warn).then(|| Weight::of(finding.id));
    (finding.level, weight)
}

/// Each finding with its fix, in this order, without groups or a last line.
pub fn lines(found: &[Finding]) -> String {
    let mut text = String::new();
    for one in found {
        put(&mut text, "", one);
        put_fix(&mut text, one);
    }
    text
}

fn next(is_sound: bool, then: Then, found: &[Finding]) -> String {
    let initialised = found.iter().find(|one| one.id == "slot.initialised");
    let slot = initialised.map_or("SLOT", |one| one.subject.as_str());
    let init = walpost("init").option("--from-slot", slot).inline();
    let take_over = format!("{init}; see `walpost docs move`");
    let line = match (is_sound, then) {
        (false, Then::Init) => "Next: repair the failures, then `walpost check && walpost init`",
        (false, _) => "Next: repair the failures, then `walpost check` again",
        (true, Then::Init) => "Next: `walpost init`",
        (true, Then::TakeOver) => {
            return format!("Next: `walpost shadow`, then {take_over}");
        }
        (true, Then::InitOrTakeOver) => {
            return format!("Next: `walpost init`, or to replace a connector {take_over}");
        }
        (true, Then::Run) => "Next: `walpost run`; `walpost preview` shows what it will send",
        (true, Then::Consume) => "Next: `walpost consume`",
        (true, Then::ConsumeAll) => "Next: `walpost consume --all`",
        (true, Then::Nothing) => "A publisher is running",
        (true, Then::Unknown) => "Next: `walpost check` on the primary",
    };
    line.to_owned()
}

fn put(text: &mut String, indent: &str, finding: &Finding) {
    let (level, colour) = match finding.level {
        Level::Fail => ("FAIL", AnsiColor::Red),
        Level::Warn => ("WARN", AnsiColor::Yellow),
        Level::Next | Level::Pass => ("pass", AnsiColor::Green),
    };
    let style = colour.on_default();
    // A server's message may have lines of its own.
    let message = shown(&finding.message).replace('\n', " ");
    let _ = writeln!(text, "{indent}{style}{level}{style:#}  {message}");
}

fn put_fix(text: &mut String, finding: &Finding) {
    let fix = finding.fix.as_deref().unwrap_or_default();
    // Here, because `steps` removes the backticks by which a command is found.
    let fix = crate::base::command_line::complete(fix);
    for (number, line) in steps(&fix).iter().enumerate() {
        let arrow = if number == 0 { '→' } else { ' ' };
        let _ = writeln!(text, "        {arrow} {}", shown(line));
    }
}

/// The lines of a repair. A command that it begins with stands alone, ready to be copied.
fn steps(fix: &str) -> Vec<String> {
    if fix.contains('\n') {
        return fix.lines().map(str::to_owned).collect();
    }
    let alone = fix.split_once('`').and_then(|(before, rest)| {
        let (command, after) = rest.split_once('`')?;
        // Any other words may be a step or an alternative, which must not be dropped.
        let begins = ["", "run ", "let its owner run "].contains(&&*before.to_lowercase());
        // Otherwise the sentence goes on about the command.
        let ends = after.is_empty() || after.starts_with([';', '.']);
        (begins && ends && command.contains(' ')).then_some((command, after))
    });
    let Some((command, after)) = alone else {
        return fix.lines().map(str::to_owned).collect();
    };
    let is_sql = command.starts_with(|c: char| c.is_ascii_uppercase()) && !command.ends_with(';');
    let mut steps = vec![format!("{command}{}", if is_sql { ";" } else { "" })];
    let after = after.trim_start_matches([';', '.', ' ']);
    if !after.is_empty() {
        steps.push(after.to_owned());
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(id: &'static str, level: Level, message: &str, fix: &str) -> Finding {
        Finding {
            id,
            level,
            subject: String::new(),
            message: message.into(),
            fix: (level != Level::Pass).then(|| fix.into()),
            procedure: None,
            run_as: None,
        }
    }

    fn plain(found: &[Finding], then: Then, all: bool) -> String {
        anstream::adapter::strip_str(&report(found, then, &Config::default(), all)).to_string()
    }

    #[test]
    fn what_is_wrong_is_grouped_by_who_repairs_it_and_the_last_line_tells_what_is_next() {
        let mut connector = crate::base::finding::Findings::default();
        connector.take_over("slot.initialised", "debezium", String::new());
        for then in [Then::TakeOver, Then::InitOrTakeOver] {
            let line = super::next(true, then, connector.found());
            assert!(line.contains("--from-slot debezium`"), "{line}");
        }
        let run_as = |role, message, fix| Finding {
            run_as: Some(role),
            ..finding("any", Level::Fail, message, fix)
        };
        let found = [
            finding("config.value", Level::Pass, "postgres.slot = \"a\"", ""),
            finding(
                "kafka.copies",
                Level::Warn,
                "topic t: 1 replica",
                "make more",
            ),
            finding(
                "kafka.copies",
                Level::Warn,
                "topic u: 1 replica",
                "make more",
            ),
            run_as(
                RunAs::Superuser,
                "role w may not create schema walpost",
                "`CREATE SCHEMA walpost`",
            ),
            finding(
                "table.rights",
                Level::Warn,
                "cannot read\nthe rows",
                "let its owner run `GRANT USAGE; GRANT SELECT`",
            ),
            run_as(
                RunAs::TableOwner,
                "publication p is missing",
                "`CREATE PUBLICATION p`; rows written before it are not published",
            ),
            finding(
                "slot.initialised",
                Level::Next,
                "slot a is not there yet",
                "run `walpost init`",
            ),
            finding(
                "table.columns",
                Level::Fail,
                "table t has no column a",
                "paste:\n[[outbox]]\ntable = \"t\"",
            ),
        ];
        insta::assert_snapshot!(plain(&found, Then::Init, false), @r#"
        You:
          FAIL  table t has no column a
                → paste:
                  [[outbox]]
                  table = "t"

        A superuser of PostgreSQL:
          FAIL  role w may not create schema walpost
                → CREATE SCHEMA walpost;

        The table's owner:
          FAIL  publication p is missing
                → CREATE PUBLICATION p;
                  rows written before it are not published
          WARN  cannot read the rows
                → GRANT USAGE; GRANT SELECT;

        Kafka's administrator:
          WARN  topic t: 1 replica
          WARN  topic u: 1 replica
                → make more

        3 failures, 3 warnings, 1 passed (--all lists them). Next: repair the failures, then `walpost check && walpost init`
        "#);
        let sound = [found[0].clone(), found[6].clone()];
        insta::assert_snapshot!(plain(&sound, Then::Init, true), @r#"
        pass  postgres.slot = "a"

        1 passed. Next: `walpost init`
        "#);
    }

    #[test]
    fn warnings_and_their_groups_come_in_the_order_of_their_weight() {
        let warning = |id| finding(id, Level::Warn, id, "repair it");
        let of_superuser = |id| Finding {
            run_as: Some(RunAs::Superuser),
            ..warning(id)
        };
        let found = [
            warning("table.tracing"),
            warning("config.file"),
            of_superuser("postgres.messages"),
            of_superuser("wal.limit"),
            warning("table.large_objects"),
        ];
        let text = plain(&found, Then::Init, false);
        let warned = text
            .lines()
            .filter_map(|line| line.strip_prefix("  WARN  "));
        assert_eq!(
            warned.collect::<Vec<_>>(),
            [
                "table.large_objects",
                "wal.limit",
                "postgres.messages",
                "config.file",
                "table.tracing"
            ]
        );
    }

    #[test]
    fn a_command_stands_alone_unless_its_sentence_goes_on() {
        for (fix, lines) in [
            (
                "stop it and run `DROP x`",
                &["stop it and run `DROP x`"][..],
            ),
            ("run `walpost init`", &["walpost init"][..]),
            ("let its owner run `GRANT a`", &["GRANT a;"]),
            ("`ALTER a`; then restart", &["ALTER a;", "then restart"]),
            (
                "Run `walpost recover`, which makes it",
                &["Run `walpost recover`, which makes it"],
            ),
            ("set `outbox.table`", &["set `outbox.table`"]),
            ("leave it out", &["leave it out"]),
        ] {
            assert_eq!(steps(fix), lines, "{fix}");
        }
    }
}
