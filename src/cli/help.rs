//! What a new user sees first: `walpost --help`, and the suggestion for an unknown command.

use std::fmt::Write as _;

use clap::{
    Command,
    error::{ContextKind, ContextValue},
};

use crate::base::error::Exit;

const EXAMPLE: &str = r#"  export DATABASE_URL=postgres://app@localhost/app KAFKA_BROKERS=localhost:9092
  printf '[[outbox]]\ntable = "public.outbox"\n' > walpost.toml
  walpost check                  # shows what is missing, and proposes a mapping for your own table
  walpost init --create-table    # creates the table, the publication and the slot
  walpost run                    # publishes each row that commits"#;

const FIRST: &str = "check init run status";

/// Each title with its commands. A last group has all others.
const GROUPS: [(&str, &str); 5] = [
    ("Consume", "consume rewind"),
    ("Inspect events", "preview find audit"),
    ("Repair", "dead-letters resume replay recover skip"),
    ("Maintain", "drain cleanup uninstall"),
    ("Move from Debezium", "import-debezium shadow"),
];

/// Each exit code with its meaning, which the help prints, and the details that the manual and the man page add.
/// The links are relative to `docs/operate/operations.md`.
pub const EXIT_CODES: [(Exit, &str, &str); 7] = [
    (Exit::Done, "Success", ""),
    (
        Exit::Error,
        "An error occurred",
        "The error is unexpected, a connection or a privilege is missing, or another publisher took over. Follow the message. \
         A restart is safe",
    ),
    (
        Exit::Usage,
        "The command line or the configuration is wrong",
        "This includes a missing table or column, and a schema `walpost` that [does not match this binary](#upgrade). \
         `walpost init` upgrades an older schema",
    ),
    (
        Exit::Findings,
        "check, find, audit, shadow or import-debezium found failures",
        "Follow the findings",
    ),
    (
        Exit::Slot,
        "The slot or the publication needs an operator",
        "See [incidents](incidents.md). A command that [would lose events](recovery.md#commands-that-can-lose-events) also \
         exits with this code",
    ),
    (
        Exit::Policy,
        "walpost stopped at an event that cannot be published",
        "Failed or held events caused the stop. See [dead letters](dead-letters.md#when-the-publisher-stops)",
    ),
    (
        Exit::Grace,
        "A timeout expired, or a signal interrupted the command",
        "This includes an expired grace period, and an interrupted `audit` or `replay`. Remove the cause that the message \
         names, if any, and run the command again",
    ),
];

const END: &str = "`walpost COMMAND --help` lists a command's options. `walpost docs guide` takes you to production, and\n\
                   `walpost docs tutorial` shows an example.";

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
    let exit_codes = EXIT_CODES.map(|(exit, meaning, _)| format!("  {}  {meaning}\n", exit as u8));
    let exit_codes = exit_codes.concat();
    let template = format!(
        "{{about}}\n\n{header}Example:{header:#}\n{EXAMPLE}\n\n{{usage-heading}} {{usage}}\n\n\
         {header}Commands:{header:#}\n{commands}\n{header}Options of all commands:{header:#}\n{{options}}\n\n\
         Exit codes:\n{exit_codes}\n{END}"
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
