//! Reads the configuration: file, then environment. Flags come on top and are the command line's.
//!
//! The file is parsed into a tree that keeps each value's place; variables are laid over that
//! tree; then serde reads it. So one set of types checks both, and an error names the line and
//! column, or the variable.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path};

use serde::de::DeserializeOwned;
use serde_path_to_error::Segment;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

use super::{
    Config, Problem, exactly_once,
    origins::settings,
    paths, shard, spelling,
    variables::{LISTS, OUTSIDE, PREFIX, Variable, variables},
};
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
    },
    os::{
        env::{Env, Setting},
        text_file,
    },
    stop,
};

const DEFAULT_FILE: &str = "walpost.toml";

const TWO_BROKERS: &str = "[rabbitmq] is set too, and one process has one broker: remove one \
    section, and its WALPOST_KAFKA__ or WALPOST_RABBITMQ__ variables";

/// The most tables, and the most consumers. Several checks compare each of them with all others.
const MOST_ENTRIES: usize = 5000;

/// The tables that come once.
const SECTIONS: [&str; 10] = [
    "postgres",
    "kafka",
    "rabbitmq",
    "registry",
    "delivery",
    "dead_letters",
    "wal",
    "cleanup",
    "http",
    "tracing",
];

/// Reads `file`, or `./walpost.toml` if present, and lays the environment over it; and where each value came
/// from. Every error is `Exit::Usage` and names the place: `file:line:column` or a variable.
pub fn load(file: Option<&Path>, env: &Env) -> Result<(Config, Vec<Setting>), Stop> {
    let path = file.unwrap_or(Path::new(DEFAULT_FILE));
    let name = path.display();
    if file.is_none() && is_of_stranger(path, env) {
        return Err(stop!(
            Exit::Usage,
            "{name} in this directory is not root's, and it can name files that only root may read. If you trust it: {}",
            walpost("--config").value(&name).inline()
        ));
    }
    let text = match text_file::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound && file.is_none() => {
            // The tables may be in the environment alone.
            let is_list = |name: &str| {
                name.starts_with("WALPOST_OUTBOX") || name.starts_with("WALPOST_CONSUMER")
            };
            if !env.names().any(is_list) {
                return Err(no_file());
            }
            String::new()
        }
        Err(error) => {
            return Err(stop!(
                Exit::Usage,
                "cannot read the configuration file {name}: {error}"
            ));
        }
    };
    read(&Source::new(name.to_string(), &text), env)
}

/// Root does not trust a file only because it is in the working directory.
fn is_of_stranger(path: &Path, env: &Env) -> bool {
    rustix::process::geteuid().is_root()
        && fs::metadata(path).is_ok_and(|file| is_stranger(file.uid(), env))
}

/// Neither root nor the user that ran `sudo`.
fn is_stranger(owner: u32, env: &Env) -> bool {
    let sudo = env.get("SUDO_UID").ok().flatten();
    let sudo: Option<u32> = sudo.and_then(|uid| uid.parse().ok());
    owner != 0 && Some(owner) != sudo
}

fn no_file() -> Stop {
    let folder = std::env::current_dir().unwrap_or_default();
    stop!(
        Exit::Usage,
        "no configuration file: there is no {}. `walpost --config FILE` reads another one. \
         To begin, write into it an [[outbox]] to publish (`walpost docs guide`), or a [[consumer]] to consume (`walpost docs consume`)",
        folder.join(DEFAULT_FILE).display()
    )
}

/// The file's name and text.
pub(super) struct Source<'s> {
    name: String,
    text: &'s str,
    /// The offset at which each line begins.
    line_starts: Vec<usize>,
}

impl<'s> Source<'s> {
    fn new(name: String, text: &'s str) -> Self {
        let later_lines = text.match_indices('\n').map(|(end, _)| end + 1);
        Source {
            name,
            text,
            line_starts: Vec::from_iter([0].into_iter().chain(later_lines)),
        }
    }

    /// Returns the line that has this offset.
    fn line(&self, offset: usize) -> &str {
        let before = self.text.get(..offset).unwrap_or(self.text);
        let start = before.rfind('\n').map_or(0, |end| end + 1);
        text_file::first_line(&self.text[start..])
    }

    /// `file:line:column`; both count from 1, columns in characters.
    pub fn place(&self, offset: usize) -> String {
        let before = self.text.get(..offset).unwrap_or(self.text);
        let line = self
            .line_starts
            .partition_point(|start| *start <= before.len());
        let column = before[self.line_starts[line - 1]..].chars().count() + 1;
        format!("{}:{line}:{column}", self.name)
    }
}

fn read(source: &Source, env: &Env) -> Result<(Config, Vec<Setting>), Stop> {
    let mut file = DeTable::parse(source.text).map_err(|error| {
        let offset = error.span().map_or(source.text.len(), |span| span.start);
        let hint = spelling::look_alike(source.line(offset));
        let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
        stop!(
            Exit::Usage,
            "{}: {}{hint}",
            source.place(offset),
            reword_syntax_error(error.message())
        )
    })?;
    check_headers(file.get_ref(), source)?;
    let folder = Path::new(&source.name).parent().unwrap_or(Path::new(""));
    paths::resolve(file.get_mut(), "", folder);
    let mut variables = variables(env, file.get_ref())?;
    // The places of values that serde refused for their spelling alone, each with its message.
    let mut misspelt: Vec<(Vec<String>, String)> = Vec::new();
    loop {
        let mut root = file.clone();
        for variable in &variables {
            variable
                .lay(root.get_mut())
                .map_err(|why| stop!(Exit::Usage, "{}: {why}", variable.name))?;
        }
        for (path, message) in &misspelt {
            spelling::correct(root.get_mut(), path, message);
        }
        let mut origins = root.clone();
        let error = match deserialize::<Config>(root) {
            Ok(mut config) => {
                let place = |problem| {
                    stop!(
                        Exit::Usage,
                        "{}",
                        at(problem, origins.get_ref(), source, &variables)
                    )
                };
                if config.rabbitmq.is_some() && origins.get_ref().contains_key("kafka") {
                    return Err(place(Problem::new("kafka", TWO_BROKERS)));
                }
                config.check().map_err(place)?;
                shard::apply(&mut config).map_err(place)?;
                if !variables
                    .iter()
                    .any(|variable| variable.path == ["postgres", "url"])
                {
                    config.postgres.url_folder = folder.to_owned();
                }
                let settings = settings(origins.get_ref(), source, &variables);
                exactly_once::check(&config, &settings).map_err(place)?;
                return Ok((config, settings));
            }
            Err(error) => error,
        };
        let path: Vec<String> = error.path().iter().filter_map(segment).collect();
        let span = error.inner().span();
        let message = match error.inner().message() {
            // `token = "…"` in the place of `[kafka.token]` holds a secret.
            said if said.starts_with("invalid type: string ") && said.ends_with(" a table") => {
                "invalid type: string, expected a table"
            }
            said => said,
        };
        let is_new = misspelt.iter().all(|(known, _)| *known != path);
        if is_new && spelling::correct(origins.get_mut(), &path, message) {
            misspelt.push((path, message.to_owned()));
            continue;
        }
        let from_file = span.clone().is_some_and(|span| span != OUTSIDE);
        let Some(variable) = variables
            .iter_mut()
            .find(|variable| !from_file && variable.concerns(&path))
        else {
            let place = source.place(span.map_or(0, |span| span.start));
            let hint = part_of_url(&path, message)
                .or_else(|| misplaced(&path, message))
                .or_else(|| nearest(message).map(|name| format!("; did you mean `{name}`?")))
                .unwrap_or_default();
            return Err(stop!(
                Exit::Usage,
                "{place}: {}{hint}",
                with_path(&path, message)
            ));
        };
        if !variable.text && path.starts_with(&variable.path) {
            variable.text = true;
            variable.refused = Some(message.to_string());
            continue;
        }
        let message = variable.refused.as_deref().unwrap_or(message);
        let hint = nearest(message).map(|name| {
            let mut parts = variable.path.clone();
            match path.len() {
                n if (1..=parts.len()).contains(&n) && message.contains("unknown field") => {
                    parts[n - 1] = name.into();
                    format!(
                        "; did you mean `{PREFIX}{}`?",
                        parts.join("__").to_uppercase()
                    )
                }
                _ => format!("; did you mean `{name}`?"),
            }
        });
        return Err(stop!(
            Exit::Usage,
            "{}: {}{}",
            variable.name,
            with_path(&path, message),
            hint.unwrap_or_default()
        ));
    }
}

/// Rewords the parser's messages that call a setting a key, because in walpost that is a record's key.
fn reword_syntax_error(message: &str) -> String {
    message
        .replace("duplicate key", "duplicate setting or section")
        .replace("key with no value", "setting with no value")
}

/// All TOML goes through here: each other kind of deserializer would compile the configuration again.
fn deserialize<T: DeserializeOwned>(
    root: Spanned<DeTable<'_>>,
) -> Result<T, serde_path_to_error::Error<toml::de::Error>> {
    serde_path_to_error::deserialize(toml::Deserializer::from(root))
}

/// Reads TOML that walpost itself has written. It ignores the environment, and checks only the types.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, toml::de::Error> {
    deserialize(DeTable::parse(text)?).map_err(|error| error.into_inner())
}

/// Returns the keys that may follow a table's header. Serde lists them only when it refuses one.
pub(super) fn keys_below(header: &str) -> Vec<String> {
    let error = parse::<Config>(&format!("{header}\n\"?\" = 0")).expect_err("`?` is no key");
    candidates(error.message()).map(String::from).collect()
}

/// Refuses `[outbox]` for `[[outbox]]`, and the reverse, which serde reports as a wrong type. Also refuses a list
/// that is too long, before any work is spent on it.
fn check_headers(file: &DeTable, source: &Source) -> Result<(), Stop> {
    for (key, value) in file.iter() {
        let name = key.get_ref().as_ref();
        let why = match (LISTS.contains(&name), value.get_ref()) {
            (true, DeValue::Table(_)) => {
                format!("write `[[{name}]]` with double brackets, as there can be several")
            }
            (true, DeValue::Array(entries)) if entries.len() > MOST_ENTRIES => format!(
                "the file has {} `[[{name}]]`, and the limit is {MOST_ENTRIES}: divide them among several files, each for a process of its own",
                entries.len()
            ),
            (false, DeValue::Array(_)) if SECTIONS.contains(&name) => {
                format!("write `[{name}]` with single brackets, as there is only one")
            }
            _ => continue,
        };
        let place = source.place(key.span().start);
        return Err(stop!(Exit::Usage, "{place}: {name}: {why}"));
    }
    Ok(())
}

fn segment(segment: &Segment) -> Option<String> {
    match segment {
        Segment::Seq { index } => Some(index.to_string()),
        Segment::Map { key } | Segment::Enum { variant: key } => Some(key.clone()),
        Segment::Unknown => None,
    }
}

fn with_path(path: &[String], message: &str) -> String {
    if path.is_empty() {
        message.to_string()
    } else {
        format!("{}: {message}", path.join("."))
    }
}

/// The names that serde lists after "expected", in back-quotes.
pub(super) fn candidates(message: &str) -> impl Iterator<Item = &str> {
    let list = message
        .split_once(", expected ")
        .map_or("", |(_, list)| list);
    list.split('`').skip(1).step_by(2)
}

/// Returns the hint for a key that other RabbitMQ clients have.
fn part_of_url(path: &[String], message: &str) -> Option<String> {
    let key = message.strip_prefix("unknown field `")?.split('`').next()?;
    let parts = ["vhost", "virtual_host", "host", "port", "user", "username"];
    (path.first()? == "rabbitmq" && parts.contains(&key))
        .then(|| "; it is a part of `url`: amqp://user:password@host:port/vhost".to_owned())
}

/// Returns the hint for a key of a section that stands below the header of one of its subsections.
fn misplaced(path: &[String], message: &str) -> Option<String> {
    let key = message.strip_prefix("unknown field `")?.split('`').next()?;
    let (section, header, inner) = match path {
        [list, _, inner, _] if LISTS.contains(&list.as_str()) => {
            (list, format!("[[{list}]]"), inner)
        }
        [table, inner, _] if SECTIONS.contains(&table.as_str()) => {
            (table, format!("[{table}]"), inner)
        }
        _ => return None,
    };
    let belongs = keys_below(&header).iter().any(|known| known == key);
    belongs.then(|| format!("; `{key}` belongs to `{header}`: move it above `[{section}.{inner}]`"))
}

/// The known name nearest to the unknown one that serde's message begins with.
fn nearest(message: &str) -> Option<&str> {
    let unknown = message
        .strip_prefix("unknown field `")
        .or_else(|| message.strip_prefix("unknown variant `"))?;
    let unknown = unknown.split('`').next()?.to_ascii_lowercase();
    let alike = |name: &str| strsim::jaro(&unknown.replace('_', "-"), &name.replace('_', "-"));
    let best = candidates(message).max_by(|a, b| alike(a).total_cmp(&alike(b)))?;
    (alike(best) > 0.7).then_some(best)
}

/// A problem found after reading, with the place its value came from.
fn at(problem: Problem, root: &DeTable, source: &Source, variables: &[Variable]) -> String {
    // The name of a property has dots of its own.
    let property = ["properties", "property_files"]
        .into_iter()
        .find_map(|table| {
            let name = problem.path.strip_prefix(&format!("kafka.{table}."))?;
            Some(["kafka", table, name].map(String::from).to_vec())
        });
    let parts: Vec<String> =
        property.unwrap_or_else(|| problem.path.split('.').map(String::from).collect());
    if let Some(variable) = variables
        .iter()
        .find(|variable| parts.starts_with(&variable.path))
    {
        return format!("{}: {problem}", variable.name);
    }
    let mut parts = parts.iter();
    let mut value = parts.next().and_then(|part| root.get(part.as_str()));
    for part in parts {
        value = value.and_then(|value| match value.get_ref() {
            DeValue::Table(table) => table.get(part.as_str()),
            DeValue::Array(items) => part.parse().ok().and_then(|index: usize| items.get(index)),
            _ => None,
        });
    }
    match value.map(Spanned::span) {
        Some(span) if span != OUTSIDE => format!("{}: {problem}", source.place(span.start)),
        _ => format!("configuration: {problem}"),
    }
}

#[cfg(test)]
mod tests;
