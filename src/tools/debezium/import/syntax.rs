//! The two syntaxes of Kafka Connect's files. An error never repeats the text, which has passwords.

use jsonc_parser::ParseOptions;
use serde_json::Value;

use crate::base::properties::unescape;

/// JSON with comments and trailing commas. The other extensions could hide a mistake.
const JSON_SYNTAX: ParseOptions = ParseOptions {
    allow_comments: true,
    allow_trailing_commas: true,
    allow_bare_decimal_point_numbers: false,
    allow_extended_string_escapes: false,
    allow_hexadecimal_numbers: false,
    allow_loose_object_property_names: false,
    allow_missing_commas: false,
    allow_non_finite_numbers: false,
    allow_single_quoted_strings: false,
    allow_unary_plus_numbers: false,
};

pub type Pairs = Vec<(String, String)>;

pub enum Parsed {
    Json(Value),
    Properties(Pairs),
}

pub fn parse(text: &str) -> Result<Parsed, String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let lines = || text.lines().map(str::trim);
    // JSON after a Markdown fence or a comment of the shell is refused as JSON, not read as properties.
    let first = lines().find(|line| !line.is_empty() && !line.starts_with(['#', '`']));
    // Helm's templates begin with two braces.
    if first.is_some_and(|line| line.starts_with(['{', '[', '/']) && !line.starts_with("{{")) {
        let json = jsonc_parser::parse_to_serde_value(&text, &JSON_SYNTAX);
        return json.map(Parsed::Json).map_err(|error| {
            format!(
                "is not valid JSON: {error}. Correct that line: a comment begins with // or /*, \
                 and a variable stands in quotes, without a backslash"
            )
        });
    }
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
