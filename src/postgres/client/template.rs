//! A statement from `sql/queries/` with holes. A *hole* is a name in braces, such as `{table}`, which SQL text
//! replaces at run time. A statement on the application's table needs them for its names and conditions.

/// The name of a hole, and the SQL that fills it.
pub type Hole = (&'static str, String);

pub struct Template {
    pub file: &'static str,
    pub holes: Vec<Hole>,
}

impl Template {
    pub fn text(&self) -> String {
        self.text_with(&[])
    }

    /// Returns the file without its comments, filled from its own holes or else from `others`. The SQL of a hole
    /// is not searched for further holes, so a value may contain braces.
    pub fn text_with(&self, others: &[Hole]) -> String {
        let lines = self.file.lines().map(str::trim_start);
        let code = Vec::from_iter(lines.filter(|line| !line.starts_with("--"))).join("\n");
        let mut parts = code.split('{');
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, rest) = part.split_once('}').expect("a hole ends with a brace");
            let hole = self
                .holes
                .iter()
                .chain(others)
                .find(|(known, _)| *known == name);
            let (_, sql) = hole.unwrap_or_else(|| panic!("hole {name} is not filled"));
            text.extend([sql.as_str(), rest]);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_is_filled_once_and_its_own_value_comes_first() {
        let template = Template {
            file: "-- {rows}\nSELECT FROM {table}\n  -- Why.\n  WHERE {rows}\n",
            holes: vec![("rows", "a = '{table}\n-- b'".into())],
        };
        let others = [("rows", "false".into()), ("table", "t".into())];
        let expected = "SELECT FROM t\nWHERE a = '{table}\n-- b'";
        assert_eq!(template.text_with(&others), expected);
    }
}
