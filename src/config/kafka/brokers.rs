//! The list of brokers: how it may be written, and what its names imply.

use std::fmt;

use serde::{
    Deserializer,
    de::{Error, SeqAccess, Visitor},
};

const PROTOCOLS: [&str; 4] = ["plaintext", "ssl", "sasl_plaintext", "sasl_ssl"];

/// Reads a text or an array into the form that librdkafka and Kafka's tools take: commas alone.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    struct List;
    impl<'de> Visitor<'de> for List {
        type Value = String;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("\"host:port\", several with commas or as an array")
        }
        fn visit_str<E: Error>(self, text: &str) -> Result<String, E> {
            // The list is printed and logged, and a connection string holds a secret.
            if text.contains(['@', '=']) {
                return Err(E::custom(
                    "write only host:port; a login goes into sasl.username and sasl.password of [kafka.properties]",
                ));
            }
            let is_separator = |c: char| matches!(c, ',' | ';') || c.is_whitespace();
            let brokers: Vec<_> = text.split(is_separator).filter(|b| !b.is_empty()).collect();
            Ok(brokers.join(","))
        }
        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<String, A::Error> {
            let mut brokers = Vec::new();
            while let Some(broker) = items.next_element::<String>()? {
                brokers.push(broker);
            }
            self.visit_str(&brokers.join(","))
        }
    }
    deserializer.deserialize_any(List)
}

/// Returns why librdkafka would not use the list. It drops a broker whose prefix is not the value of
/// `security.protocol`, and all that follow, and then reports only a failed transport.
pub fn objection(brokers: &str, protocol: &str) -> Option<String> {
    if !PROTOCOLS.contains(&protocol) {
        return Some(
            "kafka.properties.security.protocol: write PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL"
                .into(),
        );
    }
    let mut prefixes = brokers
        .split(',')
        .filter_map(|b| Some(b.split_once("://")?.0));
    let prefix = prefixes.find(|prefix| !prefix.eq_ignore_ascii_case(protocol))?;
    if !PROTOCOLS.contains(&prefix.to_ascii_lowercase().as_str()) {
        return Some(format!(
            "kafka.brokers: {prefix}:// is not a value of security.protocol; write host:port without it"
        ));
    }
    Some(format!(
        "kafka.brokers: the prefix {prefix}:// contradicts security.protocol, which is {}; set \"security.protocol\" = \"{}\" in \
         [kafka.properties], or leave the prefix out",
        protocol.to_ascii_uppercase(),
        prefix.to_ascii_uppercase()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_must_be_the_protocol() {
        assert_eq!(objection("PLAINTEXT://a:1,b:1", "plaintext"), None);
        assert_eq!(objection("sasl_ssl://a:1", "sasl_ssl"), None);
        let said = objection("a:1,SASL_SSL://b:1", "plaintext").unwrap();
        assert!(
            said.contains("which is PLAINTEXT; set \"security.protocol\" = \"SASL_SSL\""),
            "{said}"
        );
        assert!(
            objection("kafka://a:1", "ssl")
                .unwrap()
                .contains("without it")
        );
        assert!(objection("a:1", "tls").unwrap().contains("SASL_SSL"));
    }
}
