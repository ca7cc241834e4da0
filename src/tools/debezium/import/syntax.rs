//! The two syntaxes of Kafka Connect's files. An error never repeats the text, which has passwords.

use serde_json::Value;

use crate::base::properties::unescape;

pub type Pairs = Vec<(String, String)>;

pub enum Parsed {
    Json(Value),
    Properties(Pairs),
}

pub fn parse(text: &str) -> Result<Parsed, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    // Text that was copied from a README may have its fences.
    let unfenced = text
        .lines()
        .map(|line| if line.starts_with("```") { "" } else { line });
    let text = unfenced.collect::<Vec<_>>().join("\n");
    let json = strict_json(&text);
    // Helm's templates begin with two braces.
    if json.trim_start().starts_with(['{', '[']) && !json.trim_start().starts_with("{{") {
        return serde_json::from_str(&json)
            .map(Parsed::Json)
            .map_err(|error| format!("is not valid JSON: {error}"));
    }
    let lines = || text.lines().map(str::trim);
    if lines().any(|line| line.starts_with("curl ") || line.starts_with("#!/")) {
        return Err("is a script. Save the JSON that it sends in a file of its own, or ask Kafka Connect for it: \
            `curl http://HOST:8083/connectors/NAME | walpost import-debezium -`".into());
    }
    let opens_block = |line: &str| {
        let name = line.strip_suffix(':');
        name.is_some_and(|name| name.bytes().all(|c| c.is_ascii_alphabetic()))
    };
    if lines().any(|line| line == "---" || line.starts_with("apiVersion:") || opens_block(line)) {
        return Err(
            "is YAML. Print it as JSON: `yq -o=json FILE | walpost import-debezium -`, or \
            `kubectl get kafkaconnector NAME -o json | walpost import-debezium -`"
                .into(),
        );
    }
    Ok(Parsed::Properties(properties(&text)))
}

/// Turns JSON as people keep it into JSON: without comments and trailing commas, with quotes around a bare
/// `${VARIABLE}`, and without the shell's backslash before a dollar. Lines keep their numbers.
fn strict_json(text: &str) -> String {
    let mut json = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let until = |end: &str| rest.find(end).map_or(rest.len(), |at| at + end.len());
        let length = match c {
            '"' => copy_string(rest, &mut json),
            '#' | '/' if c == '#' || rest.starts_with("//") || rest.starts_with("/*") => {
                let length = until(if rest.starts_with("/*") { "*/" } else { "\n" });
                json.extend(rest[..length].matches('\n'));
                length
            }
            '$' => {
                json.push_str("\"${VARIABLE}\"");
                let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '$');
                match rest.starts_with("${") {
                    true => until("}"),
                    false => rest.find(|c| !is_name(c)).unwrap_or(rest.len()),
                }
            }
            _ => {
                if matches!(c, '}' | ']') && json.trim_end().ends_with(',') {
                    json.remove(json.trim_end().len() - 1);
                }
                json.push(if c.is_whitespace() && c != '\n' {
                    ' '
                } else {
                    c
                });
                c.len_utf8()
            }
        };
        rest = &rest[length..];
    }
    json
}

/// Copies the string that `text` begins with, and returns its length in `text`.
fn copy_string(text: &str, json: &mut String) -> usize {
    json.push('"');
    let mut chars = text.char_indices().skip(1);
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some((_, '$')) => json.push('$'),
                Some((_, escaped)) => json.extend(['\\', escaped]),
                None => {}
            },
            '"' => {
                json.push('"');
                return at + 1;
            }
            c => json.push(c),
        }
    }
    text.len()
}

/// Unlike Java, it ignores blanks at the end of a line, and takes any Unicode blank for one: people paste these files.
fn properties(text: &str) -> Pairs {
    let mut pairs = Pairs::new();
    let mut lines = text.lines().map(str::trim).zip(1..);
    while let Some((first, number)) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let mut line = first.to_owned();
        while line.bytes().rev().take_while(|c| *c == b'\\').count() % 2 == 1 {
            line.pop();
            line.push_str(lines.next().map_or("", |(next, _)| next));
        }
        let end = line.find(|c: char| matches!(c, '=' | ':') || c.is_whitespace());
        let (key, rest) = line.split_at(end.unwrap_or(line.len()));
        let rest = rest.trim_start();
        let escaped = rest.strip_prefix(['=', ':']).unwrap_or(rest).trim_start();
        let mut value = Vec::new();
        unescape(escaped, &mut value);
        let value = String::from_utf8_lossy(&value).into_owned();
        // Java takes the stray line of a pasted secret for a key, and keys are printed.
        let has_value = !value.trim_matches('=').is_empty();
        let is_word = |c: char| c.is_ascii_alphanumeric() || "._-%".contains(c);
        let is_key = key.chars().all(is_word)
            && (has_value || key.contains('.') || ["transforms", "predicates"].contains(&key));
        pairs.push(match is_key {
            true => (key.to_owned(), value),
            false => (format!("line {number}"), String::new()),
        });
    }
    pairs
}
