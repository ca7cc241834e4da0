//! Strings in the TOML that walpost prints for the user's configuration.

use toml_writer::{ToTomlValue as _, TomlStringBuilder};

/// Returns the text in double quotes and on one line, so that it is also valid as a key.
pub fn toml_string(text: &str) -> String {
    TomlStringBuilder::new(text).as_basic().to_toml_value()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_read_back_as_key_and_as_value() {
        assert_eq!(toml_string("a\"b\\c\n"), r#""a\"b\\c\n""#);
        let text = String::from_iter(('\0'..='\u{ff}').chain(['😀']));
        let line = format!("{0} = {0}", toml_string(&text));
        let table: toml::Table = toml::from_str(&line).unwrap();
        assert_eq!(table[&text].as_str(), Some(text.as_str()));
    }
}
