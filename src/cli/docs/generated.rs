//! Compares the generated parts of the manual with their sources.
//!
//! `WALPOST_TEST_REWRITE=1 cargo test --lib the_manual_lists` writes them again.

use std::{collections::BTreeMap, env, fmt::Write as _, fs, path::Path, sync::Mutex};

use clap::{Arg, Command, CommandFactory as _};
use regex::Regex;

use super::{LinkedFile, Page, sections};
use crate::cli::{Cli, EXIT_CODES};

const END: &str = "<!-- end of generated text -->";

/// Several tests rewrite parts of one page.
static FILES: Mutex<()> = Mutex::new(());

/// Fails unless the page has `expected` between the comment that names `source` and the next [`END`].
pub fn assert_current(page: Page, source: &str, expected: &str) {
    let _lock = FILES.lock();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page.path());
    let text = fs::read_to_string(&path).expect("the page");
    let start = format!("<!-- generated from {source} -->\n");
    let (before, rest) = text.split_once(&start).expect(&start);
    let (actual, after) = rest.split_once(END).expect(END);
    if env::var_os("WALPOST_TEST_REWRITE").is_some() {
        fs::write(&path, [before, &start, expected, END, after].concat()).expect("write the page");
        return;
    }
    let difference = expected.lines().zip(actual.lines()).find(|(a, b)| a != b);
    assert!(
        actual == expected,
        "{} differs from {source}: {difference:#?}\nRun `WALPOST_TEST_REWRITE=1 cargo test --lib the_manual_lists`.",
        page.path()
    );
}

/// Returns the table of the metrics in a text of `/metrics`, sorted by name. The labels are those of each first sample.
pub fn metrics_table(text: &str) -> String {
    let label = Regex::new(r#"(\w+)=""#).expect("a pattern");
    let mut rows = Vec::new();
    for family in text.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let first = lines.next().and_then(|line| line.split_once(' '));
        let (name, help) = first.expect("a name and a help text");
        let kind = lines.next().and_then(|line| line.rsplit(' ').next());
        let kind = kind.expect("a type");
        let labels = label.captures_iter(lines.next().unwrap_or_default());
        let labels = labels.map(|found| found[1].to_owned());
        // Every histogram has `le`.
        let labels: Vec<_> = labels.filter(|label| label != "le").collect();
        let labels = if labels.is_empty() {
            String::new()
        } else {
            format!("{{{}}}", labels.join(","))
        };
        let help = help.trim_end_matches('.');
        rows.push(format!("| `{name}{labels}` | {kind} | {help} |\n"));
    }
    rows.sort();
    "| metric | type | meaning |\n|---|---|---|\n".to_owned() + &rows.concat()
}

#[test]
fn the_manual_lists_every_exit_code() {
    let mut table = "| exit code | meaning | details |\n|---|---|---|\n".to_owned();
    for (exit, meaning, details) in EXIT_CODES {
        let _ = writeln!(table, "| {} | {meaning} | {details} |", exit as u8);
    }
    assert_current(Page::Operations, "src/cli/help.rs", &table);
}

#[test]
fn the_manual_lists_every_alert() {
    let rules = LinkedFile::find("walpost.rules.yml").expect("the rules");
    let mut table =
        "| alert | severity | meaning | first command | instructions |\n|---|---|---|---|---|\n"
            .to_owned();
    for rule in rules.text.split("- alert: ").skip(1) {
        let name = rule.lines().next().expect("a name");
        let field = |start: &str| {
            let value = rule
                .lines()
                .find_map(|line| line.trim().strip_prefix(start));
            value.unwrap_or_else(|| panic!("{name} lacks `{start}`"))
        };
        let _ = writeln!(
            table,
            "| `{name}` | {} | {} | `{}` | {} |",
            field("labels: {severity: ").trim_end_matches('}'),
            field("# Meaning: ").trim_end_matches('.'),
            field("command: ").replace(
                r"{{ $labels.consumer | reReplaceAll `[^\w.-]` `\$0` }}",
                "NAME"
            ),
            runbook_link(field("runbook: ")),
        );
    }
    assert_current(Page::Metrics, "docker/prometheus/walpost.rules.yml", &table);
}

/// Returns a link from `docs/reference/` to the runbook, with its heading as the text.
fn runbook_link(runbook: &str) -> String {
    let (path, anchor) = runbook.split_once('#').expect("an anchor");
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).expect(path);
    let section = sections::find(&page, anchor).expect(runbook);
    let heading = section.lines().next().expect("a heading");
    let title = heading.trim_start_matches(['#', ' ']);
    let target = runbook
        .replace("docs/reference/", "")
        .replace("docs/", "../");
    format!("[{title}]({target})")
}

#[test]
fn the_manual_lists_every_command() {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let mut text = "## Options of all commands\n\n".to_owned();
    text.extend(arguments(&root).map(describe_argument));
    for command in root.get_subcommands() {
        describe_command(command, &root, &[], "##", &mut text);
    }
    assert_current(Page::Commands, "src/cli.rs", &text);
}

/// Appends the command's section. It leaves out the items in `listed_above`, which the parent's section has.
fn describe_command(
    command: &Command,
    parent: &Command,
    listed_above: &[String],
    level: &str,
    text: &mut String,
) {
    let name = command.get_bin_name().expect("a built command");
    let name = name.trim_start_matches("walpost ");
    let about = command.get_long_about().or(command.get_about());
    let about = about.expect("a description").to_string();
    let usage = command.clone().render_usage().to_string();
    let usage = usage
        .trim_start_matches("Usage: ")
        .replace("\n       ", "\n");
    let _ = write!(text, "\n{level} {name}\n\n```text\n{usage}\n```\n");
    for paragraph in about.split("\n\n") {
        let _ = writeln!(text, "\n{}.", paragraph.trim_end_matches('.'));
    }
    let mut items = own_items(command, parent);
    if items.iter().any(|item| listed_above.contains(item)) {
        let above = parent.get_name();
        let _ = writeln!(text, "\nIt also takes the [shared options](#{above}).");
        items.retain(|item| !listed_above.contains(item));
    }
    if !items.is_empty() {
        let _ = write!(text, "\n{}", items.concat());
    }
    let shared = shared_items(command);
    for (names, items) in &shared {
        let (last, others) = names.split_last().expect("several commands");
        let (others, list) = (others.join("`, `"), items.concat());
        let _ = write!(
            text,
            "\n`{others}` and `{last}` share these options:\n\n{list}"
        );
    }
    for below in command.get_subcommands() {
        let mut listed: Vec<String> = Vec::new();
        for (names, items) in &shared {
            if names.contains(&below.get_name()) {
                listed.extend_from_slice(items);
            }
        }
        describe_command(below, command, &listed, &format!("{level}#"), text);
    }
}

/// Returns the items of the arguments that the command does not inherit.
fn own_items(command: &Command, parent: &Command) -> Vec<String> {
    // clap copies a global argument into each command below the one that defines it.
    let is_inherited =
        |arg: &Arg| arg.is_global_set() && arguments(parent).any(|it| it.get_id() == arg.get_id());
    let own = arguments(command).filter(|arg| !is_inherited(arg));
    own.map(describe_argument).collect()
}

/// Returns the items that several subcommands have in common, by the names of those subcommands.
/// A single common item is left with each of them, because a link to it would be no shorter.
fn shared_items(parent: &Command) -> BTreeMap<Vec<&str>, Vec<String>> {
    let lists: Vec<(&str, Vec<String>)> = parent
        .get_subcommands()
        .map(|below| (below.get_name(), own_items(below, parent)))
        .collect();
    let mut shared: BTreeMap<Vec<&str>, Vec<String>> = BTreeMap::new();
    for item in lists.iter().flat_map(|(_, items)| items) {
        let owners = lists.iter().filter(|(_, items)| items.contains(item));
        let names: Vec<&str> = owners.map(|(name, _)| *name).collect();
        let items = shared.entry(names).or_default();
        if !items.contains(item) {
            items.push(item.clone());
        }
    }
    shared.retain(|names, items| names.len() > 1 && items.len() > 1);
    shared
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let arguments = command.get_arguments();
    arguments.filter(|arg| !arg.is_hide_set() && arg.get_id() != "help")
}

/// Returns an item of a list.
fn describe_argument(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let help = help.unwrap_or_else(|| panic!("{arg} has no help"));
    let help = help.to_string().replace("\n\n", ". ");
    let mut item = format!("- `{arg}`: {}.", help.trim_end_matches('.'));
    if let Some(variable) = arg.get_env() {
        let _ = write!(item, " The variable is `{}`.", variable.display());
    }
    if !arg.get_action().takes_values() {
        return item + "\n";
    }
    if let [default] = arg.get_default_values() {
        let _ = write!(item, " The default is `{}`.", default.display());
    }
    // The README and `walpost docs` list the pages.
    if arg.get_id() == "page" {
        return item + "\n";
    }
    for value in arg.get_possible_values() {
        let _ = write!(item, "\n  - `{}`", value.get_name());
        if let Some(help) = value.get_help() {
            let _ = write!(item, ": {help}");
        }
    }
    item + "\n"
}
