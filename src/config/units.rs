//! How single values are written: durations, sizes, Kafka properties. Their errors
//! are our own, because those of the libraries name a parser's rule and not what to write.

use std::{collections::BTreeMap, fmt, path::PathBuf, time::Duration};

use bytesize::ByteSize;
use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, SeqAccess, Visitor},
};

use crate::{base::time::parse_duration, os::env::Secret};

pub fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    struct Text;
    impl Visitor<'_> for Text {
        type Value = Duration;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a duration such as \"10s\"")
        }
        fn visit_str<E: Error>(self, text: &str) -> Result<Duration, E> {
            parse_duration(text).map_err(E::custom)
        }
        fn visit_i64<E: Error>(self, number: i64) -> Result<Duration, E> {
            parse_duration(&number.to_string()).map_err(E::custom)
        }
        fn visit_f64<E: Error>(self, number: f64) -> Result<Duration, E> {
            parse_duration(&number.to_string()).map_err(E::custom)
        }
    }
    deserializer.deserialize_any(Text)
}

/// For keys whose empty text means "none".
pub fn duration_or_empty<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let duration = (!text.is_empty()).then(|| parse_duration(&text));
    duration.transpose().map_err(D::Error::custom)
}

/// A list of durations; as one text, as a variable has it, they are separated by commas.
pub fn durations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Duration>, D::Error> {
    struct Item(Duration);
    impl<'de> Deserialize<'de> for Item {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            duration(deserializer).map(Item)
        }
    }
    struct List;
    impl<'de> Visitor<'de> for List {
        type Value = Vec<Duration>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of durations such as [\"1m\", \"5m\"]")
        }
        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<Duration>, A::Error> {
            let mut list = Vec::new();
            while let Some(Item(duration)) = items.next_element()? {
                list.push(duration);
            }
            Ok(list)
        }
        fn visit_str<E: Error>(self, text: &str) -> Result<Vec<Duration>, E> {
            if text.trim().is_empty() {
                return Ok(Vec::new());
            }
            let parts = text.split(',').map(parse_duration);
            parts.collect::<Result<_, _>>().map_err(E::custom)
        }
    }
    deserializer.deserialize_any(List)
}

/// Events a second: `200`, or `"200/s"`.
pub fn rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
    struct Rate;
    impl Visitor<'_> for Rate {
        type Value = u32;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("events a second, such as 200 or \"200/s\"")
        }
        fn visit_str<E: Error>(self, text: &str) -> Result<u32, E> {
            let number = text.trim().trim_end_matches("/s").replace('_', "");
            number.parse().map_err(|_| {
                E::custom(format!(
                    "`{text}` is not a rate; write events a second, such as 200 or \"200/s\""
                ))
            })
        }
        fn visit_i64<E: Error>(self, number: i64) -> Result<u32, E> {
            self.visit_str(&number.to_string())
        }
    }
    deserializer.deserialize_any(Rate)
}

/// Bytes: `"16MiB"` is 16 × 1,048,576, `"64M"` and `"64MB"` are 64,000,000, a bare number is bytes.
pub fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    struct Bytes;
    impl Visitor<'_> for Bytes {
        type Value = u64;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a size such as \"16MiB\"")
        }
        fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
            let size = text.trim().parse::<ByteSize>();
            size.map(|size| size.as_u64()).map_err(|_| {
                E::custom(format!(
                    "`{text}` is not a size; write one such as \"16MiB\" or \"64MB\""
                ))
            })
        }
        fn visit_i64<E: Error>(self, number: i64) -> Result<u64, E> {
            u64::try_from(number).map_err(|_| {
                E::custom(format!(
                    "`{number}` is negative; write a size such as \"16MiB\""
                ))
            })
        }
    }
    deserializer.deserialize_any(Bytes)
}

/// For keys whose empty text means "left out".
pub fn secret_or_empty<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Secret>, D::Error> {
    let text = String::deserialize(deserializer)?;
    Ok((!text.is_empty()).then(|| Secret::new(text)))
}

pub fn path_or_empty<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<PathBuf>, D::Error> {
    let text = String::deserialize(deserializer)?;
    Ok((!text.is_empty()).then(|| PathBuf::from(text)))
}

/// Property values as librdkafka takes them. Its errors never show the value: it may be a secret.
pub fn properties<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let values = BTreeMap::<String, Property>::deserialize(deserializer)?;
    Ok(values
        .into_iter()
        .map(|(name, Property(value))| (name, value))
        .collect())
}

struct Property(String);

impl<'de> Deserialize<'de> for Property {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Scalar;
        impl<'de> Visitor<'de> for Scalar {
            type Value = Property;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("text, an integer, true or false")
            }
            fn visit_str<E: Error>(self, text: &str) -> Result<Property, E> {
                Ok(Property(text.into()))
            }
            fn visit_i64<E: Error>(self, number: i64) -> Result<Property, E> {
                Ok(Property(number.to_string()))
            }
            fn visit_bool<E: Error>(self, flag: bool) -> Result<Property, E> {
                Ok(Property(flag.to_string()))
            }
            fn visit_f64<E: Error>(self, _: f64) -> Result<Property, E> {
                Err(E::custom("a property is text, an integer, true or false"))
            }
            fn visit_map<A: MapAccess<'de>>(self, _: A) -> Result<Property, A::Error> {
                Err(A::Error::custom(
                    "a property's whole name goes in quotes, as in \"linger.ms\" = 5",
                ))
            }
        }
        deserializer.deserialize_any(Scalar)
    }
}
