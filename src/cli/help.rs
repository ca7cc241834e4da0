//! What a new user sees first: `walpost --help`, and the suggestion for an unknown command.

use std::fmt::Write as _;

use clap::{
    Command,
    error::{ContextKind, ContextValue},
};

const EXAMPLE: &str = r#"  export DATABASE_URL=postgres://app@localhost/app KAFKA_BROKERS=localhost:9092
  printf '[[outbox]]\ntable = "public.outbox"\n' > walpost.toml
  walpost check                  # shows what is missing, and proposes a mapping for your own table
  walpost init --create-table    # creates the table, the publication and the slot
  walpost run                    # publishes each row that commits"#;

const FIRST: &str = "check init run status";

/// Each title with its commands. A last group has all others.
const GROUPS: [(&str, &str); 5] = [
    ("Consume", "consume"),
    ("Inspect events", "preview find audit"),
    ("Repair", "dead-letters resume replay recover skip"),
    ("Maintain", "drain cleanup uninstall"),
    ("Move from Debezium", "import-debezium shadow"),
];

const END: &str = "\
Exit codes:
  0  Success
  1  An error occurred
  2  The command line or the configuration is wrong
  3  check, find, audit, shadow or import-debezium found failures
  4  The slot or the publication needs an operator
  5  walpost stopped at an event that cannot be published
  6  A timeout expired, or a signal interrupted the command

`walpost COMMAND --help` lists a command's options. `walpost docs tutorial` is a good start.";

/// Gives the top-level help an example, and its commands in groups, which clap cannot do.
pub(super) fn with_overview(command: Command) -> Command {
    let styles = command.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let mut rest: Vec<_> = command.get_subcommands().collect();
    let line = |one: &Command| {
        let about = one.get_about().cloned().unwrap_or_default();
        format!("  {literal}{:16}{literal:#} {about}\n", one.get_name())
    };
    let mut take = |names: &str| -> String {
        let found = names.split(' ').filter_map(|name| {
            let index = rest.iter().position(|one| one.get_name() == name)?;
            Some(rest.remove(index))
        });
        found.map(line).collect()
    };
    let mut commands = take(FIRST);
    let groups = GROUPS.map(|(title, names)| (title, take(names)));
    let others = ("Reference", rest.into_iter().map(line).collect());
    for (title, lines) in groups.into_iter().chain([others]) {
        // Scripts find the commands in the indented block below "Commands:", so every line stays indented.
        let _ = write!(commands, "  \n  {header}{title}:{header:#}\n{lines}");
    }
    let template = format!(
        "{{about}}\n\n{header}Example:{header:#}\n{EXAMPLE}\n\n{{usage-heading}} {{usage}}\n\n\
         {header}Commands:{header:#}\n{commands}\n{header}Options of all commands:{header:#}\n{{options}}\n\n{END}"
    );
    command.help_template(template)
}

/// For these words, clap would suggest a command that is only spelled alike.
pub(super) fn suggest_command(mut error: clap::Error) -> clap::Error {
    let meant = match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(word)) => match word.as_str() {
            "resend" | "ignore" => format!("dead-letters {word}"),
            "start" | "serve" | "publish" => "run".to_owned(),
            "install" | "setup" | "migrate" => "init".to_owned(),
            _ => return error,
        },
        _ => return error,
    };
    let meant = ContextValue::Strings(vec![meant]);
    error.insert(ContextKind::SuggestedSubcommand, meant);
    error
}
