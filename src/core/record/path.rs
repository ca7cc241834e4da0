//! The name of a value inside a JSON column: `Content->Headers->key`, or as SQL writes it, `"Content"->'Headers'->>'key'`.

#[derive(Debug, PartialEq, Eq)]
pub struct Path<'a> {
    pub column: &'a str,
    /// Names of fields, or numbers of elements. At least one.
    pub steps: Vec<&'a str>,
}

impl<'a> Path<'a> {
    /// `None`: it can only be the name of a column.
    pub fn parse(name: &'a str) -> Option<Self> {
        let (column, mut rest) = part(name)?;
        let mut steps = Vec::new();
        while !rest.is_empty() {
            let after = rest.strip_prefix("->>").or(rest.strip_prefix("->"))?;
            let (step, after) = part(after)?;
            steps.push(step);
            rest = after;
        }
        (!steps.is_empty()).then_some(Path { column, steps })
    }

    pub fn last_step(&self) -> &'a str {
        self.steps.last().unwrap_or(&self.column)
    }
}

/// The name at the front, and what follows it.
fn part(text: &str) -> Option<(&str, &str)> {
    let text = text.trim_start();
    for quote in ['\'', '"'] {
        if let Some(quoted) = text.strip_prefix(quote) {
            let (name, rest) = quoted.split_once(quote)?;
            return Some((name, rest.trim_start()));
        }
    }
    let (name, rest) = text.split_at(text.find("->").unwrap_or(text.len()));
    (!name.is_empty()).then(|| (name.trim_end(), rest))
}

/// It has SQL's operators for JSON, but also a cast, parentheses or braces.
pub fn is_malformed(name: &str) -> bool {
    (name.contains("->") || name.contains("#>")) && Path::parse(name).is_none()
}

/// The column that a name reads, whether the table has it or not. One of exactly that name wins.
pub fn column_of(name: &str, exists: impl Fn(&str) -> bool) -> &str {
    match Path::parse(name) {
        Some(path) if !exists(name) => path.column,
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_may_be_written_as_in_sql() {
        for (name, column, steps) in [
            ("a->b", "a", &["b"][..]),
            (
                "Content->Headers->cap-key",
                "Content",
                &["Headers", "cap-key"],
            ),
            ("metadata->>'partition'", "metadata", &["partition"]),
            (r#""A b" -> 'x->y' ->> 0"#, "A b", &["x->y", "0"]),
            ("a->\"it's\"->''", "a", &["it's", ""]),
        ] {
            let steps = steps.to_vec();
            assert_eq!(Path::parse(name), Some(Path { column, steps }), "{name}");
        }
        for name in ["", "a", "a.b", "a->", "->a", "a->->b", "a->'b", "a->'b'c"] {
            assert_eq!(Path::parse(name), None, "{name}");
        }
    }
}
