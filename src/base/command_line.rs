//! Commands that messages advise. A [`CommandLine`] quotes each value, and one of walpost repeats this
//! process's `--config` and shard, so that it can be pasted into the same shell as it stands.
//!
//! A message writes a command between backticks, and [`complete`] adds the options where the message
//! is printed. A command that stands alone gets them when it is displayed.

use std::{borrow::Cow, fmt, path::Path, sync::OnceLock};

static OPTIONS: OnceLock<Options> = OnceLock::new();

/// Commands that read no configuration.
const WITHOUT_CONFIG: [&str; 5] = ["--version", "completions", "docs", "import-debezium", "man"];

/// Commands that refuse a shard.
const WITHOUT_SHARD: [&str; 2] = ["consume", "shadow"];

/// The options that say which slot a command is for, as words for a shell.
#[derive(Default)]
struct Options {
    config: Option<String>,
    shard: Option<String>,
    /// The configuration is that of a consumer alone, so it does not fit `replay`.
    lacks_outbox: bool,
}

/// Sets the options that advice repeats. Only the first call counts.
pub fn repeat(config: Option<&Path>, shard: Option<String>, lacks_outbox: bool) {
    let config = config.map(|path| shell_word(&path.to_string_lossy()));
    OPTIONS.get_or_init(|| Options {
        config,
        shard,
        lacks_outbox,
    });
}

/// Returns the options that advice adds to a command such as `walpost status`, each after a space.
pub fn repeated_options() -> String {
    let missing = OPTIONS.get().map(|options| options.missing_in("status"));
    missing.unwrap_or_default()
}

/// A command for a shell. Its words are literals of the source, and any other text is quoted as a value.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct CommandLine(String);

/// Begins a command of walpost with these words, such as `recover --all`.
pub fn walpost(words: &'static str) -> CommandLine {
    CommandLine::new("walpost").words(words)
}

/// Begins a command for the dead letters of this consumer, or else of the publisher.
pub fn dead_letters_of(consumer: Option<&str>) -> CommandLine {
    walpost("dead-letters").option_if("--consumer", consumer)
}

/// Returns the command after which only its owner can read a file.
pub fn protect_file(file: impl fmt::Display) -> CommandLine {
    CommandLine::new("chmod 600").value(file)
}

impl CommandLine {
    /// Begins a command of another program.
    pub fn new(words: &'static str) -> Self {
        CommandLine(words.into())
    }

    pub fn words(self, words: &'static str) -> Self {
        self.push(words)
    }

    pub fn words_if(self, is_wanted: bool, words: &'static str) -> Self {
        if is_wanted { self.push(words) } else { self }
    }

    /// Appends one value, in quotes if it needs them.
    pub fn value(self, value: impl fmt::Display) -> Self {
        self.push(&shell_word(&value.to_string()))
    }

    pub fn values(self, values: impl IntoIterator<Item = impl fmt::Display>) -> Self {
        values.into_iter().fold(self, Self::value)
    }

    /// Appends one value in quotes, which stay if the operator adapts it.
    pub fn quoted(self, value: impl fmt::Display) -> Self {
        self.push(&shell_quoted(&value.to_string()))
    }

    /// Appends a flag and its value.
    pub fn option(self, flag: &'static str, value: impl fmt::Display) -> Self {
        let value = value.to_string();
        // Without `=` a leading dash would begin a flag.
        if value.starts_with('-') {
            return self.joined_option(flag, value);
        }
        self.words(flag).value(value)
    }

    pub fn option_if(self, flag: &'static str, value: Option<impl fmt::Display>) -> Self {
        match value {
            Some(value) => self.option(flag, value),
            None => self,
        }
    }

    /// Appends `flag=value`.
    pub fn joined_option(self, flag: &'static str, value: impl fmt::Display) -> Self {
        self.push(&format!("{flag}={}", shell_word(&value.to_string())))
    }

    /// Returns the command between backticks, for a message. The process that prints it adds its options.
    pub fn inline(&self) -> String {
        format!("`{}`", self.0)
    }

    pub fn is_walpost(&self) -> bool {
        self.walpost_arguments().is_some()
    }

    fn walpost_arguments(&self) -> Option<&str> {
        self.0.strip_prefix("walpost ")
    }

    fn push(mut self, words: &str) -> Self {
        self.0.push(' ');
        self.0.push_str(words);
        self
    }
}

/// Writes the whole command, with this process's options if it is one of walpost.
impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let missing = OPTIONS.get().zip(self.walpost_arguments());
        let missing = missing.map(|(options, arguments)| options.missing_in(arguments));
        write!(f, "{}{}", self.0, missing.unwrap_or_default())
    }
}

/// Adds the options to each command between backticks that lacks them.
pub fn complete(text: &str) -> Cow<'_, str> {
    complete_with(text, str::to_owned)
}

/// The same for a line of JSON, whose strings have the commands.
pub fn complete_in_json(line: &str) -> Cow<'_, str> {
    complete_with(line, |options| {
        let quoted = serde_json::Value::from(options).to_string();
        quoted[1..quoted.len() - 1].to_owned()
    })
}

fn complete_with(text: &str, escape: fn(&str) -> String) -> Cow<'_, str> {
    match OPTIONS.get() {
        Some(options) if text.contains(START) => options.complete(text, escape).into(),
        _ => text.into(),
    }
}

const START: &str = "`walpost ";
const THEN: &str = " && walpost ";

impl Options {
    fn complete(&self, text: &str, escape: fn(&str) -> String) -> String {
        let mut parts = text.split(START);
        let mut whole = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            whole += START;
            match part.split_once('`') {
                Some((commands, rest)) => {
                    let one = |given: &str| format!("{given}{}", escape(&self.missing_in(given)));
                    let commands: Vec<_> = commands.split(THEN).map(one).collect();
                    whole += &format!("{}`{rest}", commands.join(THEN));
                }
                None => whole += part,
            }
        }
        whole
    }

    fn missing_in(&self, arguments: &str) -> String {
        let verb = arguments.split(' ').next().unwrap_or_default();
        let mut missing = String::new();
        if WITHOUT_CONFIG.contains(&verb) || (self.lacks_outbox && verb == "replay") {
            return missing;
        }
        let shard = self.shard.as_ref();
        let shard = shard.filter(|_| !WITHOUT_SHARD.contains(&verb));
        for (flag, value) in [("--config", self.config.as_ref()), ("--shard", shard)] {
            if let Some(value) = value.filter(|_| !arguments.split(' ').any(|word| word == flag)) {
                missing += &format!(" {flag} {value}");
            }
        }
        missing
    }
}

/// Quotes text for a shell, where that is necessary.
fn shell_word(text: &str) -> String {
    // zsh expands a word that begins with `=`.
    if !text.is_empty() && !text.starts_with('=') && text.chars().all(is_plain) {
        return text.to_owned();
    }
    shell_quoted(text)
}

fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.:/@=,".contains(c)
}

/// Quotes text so that a shell reads it as one word, and it stays inside its command on one line.
///
/// Single quotes would keep a line break, a backtick, and what [`complete`] takes for a flag or for another
/// command. Such text gets the form `$'…'`. Its octal escapes leave no quote inside, so a shell without
/// that form reads a wrong word, but runs nothing.
fn shell_quoted(text: &str) -> String {
    let needs_escapes = text.contains(|c: char| c.is_control() || c == '`')
        || text.contains(" --")
        || text.contains(THEN);
    if !needs_escapes {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let escape = |byte: u8| match char::from(byte) {
        c if is_plain(c) => c.to_string(),
        _ => format!("\\{byte:03o}"),
    };
    format!("$'{}'", text.bytes().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_values_have_no_quotes() {
        let command = dead_letters_of(Some("mails"))
            .words("resend")
            .option("--event-id", -7)
            .option_if("--table", Some("public.outbox"))
            .option_if("--shard", None::<&str>)
            .words_if(false, "--force");
        assert_eq!(
            command.inline(),
            "`walpost dead-letters --consumer mails resend --event-id=-7 --table public.outbox`"
        );
    }

    #[test]
    fn a_shell_reads_each_value_as_it_is_from_a_completed_message() {
        let options = Options {
            config: Some(shell_word("it's.toml")),
            shard: Some("2/4".into()),
            lacks_outbox: false,
        };
        for value in [
            "",
            "=a",
            "order mails",
            "o'brien$(echo ran)o'brien",
            "a\\x00 \"*\" ü;#",
            "42\n  next      walpost uninstall --yes",
            "a`echo ran`'ü\t\u{1b}7",
            "a && walpost b",
            "a --shard b",
        ] {
            let message = walpost("replay").option("--key", value).inline();
            let message = options.complete(&message, str::to_owned);
            let command = message.trim_matches('`');
            assert!(!command.contains(['\n', '`']), "{command}");
            let script = format!("walpost() {{ printf '[%s]' \"$@\"; }}; {command}");
            let bash = std::process::Command::new("bash")
                .args(["-c", &script])
                .output();
            assert_eq!(
                String::from_utf8(bash.unwrap().stdout).unwrap(),
                format!("[replay][--key][{value}][--config][it's.toml][--shard][2/4]")
            );
        }
    }

    #[test]
    fn each_command_gets_the_options_that_it_lacks_and_takes() {
        let options = Options {
            config: Some(shell_word("it's.toml")),
            shard: Some("2/4".into()),
            lacks_outbox: true,
        };
        let text = "`walpost init --shard 1/4`, `walpost docs shards`, `walpost replay`, `walpost run && walpost shadow`, `walpost cut";
        let whole = r"`walpost init --shard 1/4 --config 'it'\''s.toml'`, `walpost docs shards`, `walpost replay`, `walpost run --config 'it'\''s.toml' --shard 2/4 && walpost shadow --config 'it'\''s.toml'`, `walpost cut";
        assert_eq!(options.complete(text, str::to_owned), whole);
        assert_eq!(options.complete(whole, str::to_owned), whole);
        assert_eq!(Options::default().complete(text, str::to_owned), text);
    }
}
