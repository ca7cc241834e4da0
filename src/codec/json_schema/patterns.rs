//! Rewrites the patterns of a schema that Java and JavaScript accept and the validator refuses:
//! in `[\w-.]` the hyphen is literal, since a class cannot begin or end a range.

use serde_json::Value;

/// Keywords whose objects have names as keys, and subschemas as values.
const BY_NAME: [&str; 6] = [
    "properties",
    "patternProperties",
    "definitions",
    "$defs",
    "dependencies",
    "dependentSchemas",
];

pub fn escape_hyphens(schema: &mut Value) {
    let keywords = match schema {
        Value::Array(schemas) => return schemas.iter_mut().for_each(escape_hyphens),
        Value::Object(keywords) => keywords,
        _ => return,
    };
    if let Some(Value::Object(schemas)) = keywords.get_mut("patternProperties") {
        let old = std::mem::take(schemas).into_iter();
        schemas.extend(old.map(|(pattern, schema)| (escaped(&pattern), schema)));
    }
    for (keyword, value) in keywords {
        match (keyword.as_str(), value) {
            ("pattern", Value::String(pattern)) => *pattern = escaped(pattern),
            ("const" | "enum" | "default" | "examples", _) => {}
            (keyword, Value::Object(schemas)) if BY_NAME.contains(&keyword) => {
                schemas.values_mut().for_each(escape_hyphens);
            }
            (_, value) => escape_hyphens(value),
        }
    }
}

fn escaped(pattern: &str) -> String {
    let (mut result, mut rest) = (String::new(), pattern);
    let (mut is_in_brackets, mut follows_class) = (false, false);
    while !rest.is_empty() {
        let (token, after) = rest.split_at(token_length(rest));
        match token {
            "[" => is_in_brackets = true,
            "]" => is_in_brackets = false,
            "-" if is_in_brackets && (follows_class || is_class(after)) => result.push('\\'),
            _ => {}
        }
        result.push_str(token);
        (follows_class, rest) = (is_class(token), after);
    }
    result
}

/// Returns whether the text begins with a class such as `\w` or `\p{L}`.
fn is_class(text: &str) -> bool {
    matches!(text.as_bytes(), [b'\\', letter, ..] if b"dDsSwWpP".contains(letter))
}

/// Measures the character or the escape that the text begins with.
fn token_length(text: &str) -> usize {
    if text.starts_with(r"\p{") || text.starts_with(r"\P{") {
        return text.find('}').map_or(text.len(), |end| end + 1);
    }
    let count = if text.starts_with('\\') { 2 } else { 1 };
    text.chars().take(count).map(char::len_utf8).sum()
}
