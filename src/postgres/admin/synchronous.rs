//! Whether the standbys that `synchronous_standby_names` asks for are connected.
//!
//! <https://www.postgresql.org/docs/current/runtime-config-replication.html#GUC-SYNCHRONOUS-STANDBY-NAMES>

use std::sync::LazyLock;

use regex::Regex;
use tokio_postgres::Client;

use crate::{
    base::{
        fix::{Fix, RunAs},
        problem::Problem,
    },
    postgres::{
        client::{error::explain, script::sql_file},
        slot::facts::SlotFacts,
    },
};

/// Names the synchronous standbys that are not connected, if too few others are.
pub async fn find_absent(client: &Client, facts: &SlotFacts) -> anyhow::Result<Option<Problem>> {
    let setting = &facts.server.synchronous_standby_names;
    if setting.is_empty() || facts.server.in_recovery {
        return Ok(None);
    }
    let row = client.query_typed_one(sql_file!("slot/connected_standbys"), &[]);
    let connected: Vec<String> = row.await.map_err(explain)?.try_get("names")?;
    let subject = match absent(setting, &connected).as_slice() {
        [] => return Ok(None),
        [name] => format!("the synchronous standby {name} is"),
        names => format!("the synchronous standbys {} are", names.join(", ")),
    };
    let cause = format!("{subject} not connected, so each synchronous commit waits");
    let fix = Fix::from("start the standby, or take it out of synchronous_standby_names");
    Ok(Some(Problem::new(cause, ": ", fix.by(RunAs::Superuser))))
}

/// Returns the listed names without a connection, or none if enough standbys are connected. A `*`
/// also matches walpost, which is a failure of its own.
fn absent(setting: &str, connected: &[String]) -> Vec<String> {
    static WORD: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#""(?:[^"]|"")*"|[^\s",()]+|\("#).expect("a valid pattern"));
    let words = Vec::from_iter(WORD.find_iter(setting).map(|word| word.as_str()));
    // The forms are `a, b`, `2 (a, b)`, `FIRST 2 (a, b)` and `ANY 2 (a, b)`.
    let (needed, listed) = match words.as_slice() {
        [number, "(", listed @ ..] | [_, number, "(", listed @ ..] => {
            (number.parse().unwrap_or(1), listed)
        }
        listed => (1, listed),
    };
    let unquote = |word: &&str| {
        let quoted = word.strip_prefix('"').and_then(|it| it.strip_suffix('"'));
        quoted.map_or_else(|| (*word).to_owned(), |name| name.replace("\"\"", "\""))
    };
    let mut names = Vec::from_iter(listed.iter().map(unquote));
    let is_listed = |client: &&String| names.iter().any(|it| it.eq_ignore_ascii_case(client));
    if names.iter().any(|name| name == "*") || connected.iter().filter(is_listed).count() >= needed
    {
        return Vec::new();
    }
    names.retain(|name| !connected.iter().any(|it| it.eq_ignore_ascii_case(name)));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standbys_are_named_only_if_too_few_are_connected() {
        let connected = ["walpost:walpost", "b", "Pg-2"].map(String::from);
        for (setting, names) in [
            ("a", "a"),
            ("a, B", ""),
            ("2(a,b)", "a"),
            ("FIRST 1 (a, c)", "a c"),
            (r#"ANY 2 (a, b, "pg-2")"#, ""),
            (r#"any 3 ("x(""y", b, "pg-2")"#, r#"x("y"#),
            ("2 (a, *)", ""),
        ] {
            assert_eq!(absent(setting, &connected).join(" "), names, "{setting}");
        }
    }
}
