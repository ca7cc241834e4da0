//! The two syntaxes of Kafka Connect's files. An error never repeats the text, which has passwords.

use jsonc_parser::ParseOptions;
use serde_json::Value;

use crate::base::properties::{logical_line, split, unescape};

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
    let is_remark = |line: &str| line.starts_with(['#', '`']) || line.starts_with("//");
    let first = lines().find(|line| !line.is_empty() && !is_remark(line));
    let first = first.unwrap_or_default();
    // Helm's templates begin with two braces.
    if (first.starts_with(['{', '[']) && !first.starts_with("{{")) || first.starts_with("/*") {
        let json = jsonc_parser::parse_to_serde_value(&text, &JSON_SYNTAX);
        return json.map(Parsed::Json).map_err(|error| {
            format!(
                "is not valid JSON: {error}. Correct that line: remove a Markdown fence, begin a comment with // or /*, \
                 and put a variable in quotes, without a backslash"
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
    properties(&text).map(Parsed::Properties)
}

/// Unlike Java, it ignores any Unicode blank around a line, a key or a value: people paste these files.
fn properties(text: &str) -> Result<Pairs, String> {
    let mut pairs = Pairs::new();
    let text = Vec::from_iter(text.lines().map(str::trim)).join("\n");
    let mut rest = text.as_str();
    let mut next_number = 1;
    while !rest.is_empty() {
        let (line, after) = logical_line(rest);
        rest = after;
        let number = next_number;
        next_number += 1 + line.matches('\n').count();
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        let line = line.replace("\\\n", "");
        let (head, tail) = line.split_at(line.find(['=', ':']).unwrap_or(line.len()));
        let line = head.replace(|c: char| c.is_whitespace() && !c.is_ascii(), " ") + tail;
        // The key keeps its escapes, so that a stray line with a backslash is never printed.
        let (key, escaped) = split(&line);
        let mut value = Vec::new();
        unescape(escaped.trim_start(), &mut value).map_err(|_| {
            format!(
                "has a \\u without four hexadecimal digits in line {number}, which Kafka Connect refuses too. \
                 Write a backslash as \\\\"
            )
        })?;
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
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_properties_are_read_and_a_stray_line_has_only_its_number() {
        let text = "# note \\\n\u{a0}a.b\u{a0}=\u{a0}1 \nlong.\\\n  key = x,\\ \n  y\n\nsecret==\nse\\cret=x\nc:\\u00e9\\";
        let expected = [
            ("a.b", "1"),
            ("long.key", "x,y"),
            ("line 7", ""),
            ("line 8", ""),
            ("c", "é"),
        ];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(properties(text).unwrap(), expected);
    }

    #[test]
    fn a_malformed_escape_is_refused_by_its_line_alone() {
        let error = properties("# C:\\users\na.b = 1\npassword = se\\u12cret").unwrap_err();
        assert!(
            error.contains("line 3") && !error.contains("cret"),
            "{error}"
        );
    }

    #[test]
    fn a_no_break_space_ends_a_key_like_any_blank() {
        for text in ["a.b \u{a0}= 1", "a.b\u{a0}1", "// note\na.b\u{a0} : 1"] {
            let Ok(Parsed::Properties(pairs)) = parse(text) else {
                panic!("{text:?} is not read as properties");
            };
            assert_eq!(pairs.last(), Some(&("a.b".into(), "1".into())), "{text:?}");
        }
    }
}
