//! Whether a broker holds a client back for a quota. The client library tells that only in its statistics.

use std::{collections::HashMap, time::Duration};

use serde::Deserialize;

#[derive(Deserialize)]
struct Statistics {
    brokers: HashMap<String, Broker>,
}

#[derive(Deserialize)]
struct Broker {
    nodename: String,
    throttle: Window,
}

/// Milliseconds, since the last statistics.
#[derive(Deserialize)]
struct Window {
    max: u64,
}

/// Returns the longest pause that a broker has imposed, with that broker's address.
pub fn longest(statistics: &[u8]) -> Option<(String, Duration)> {
    let statistics: Statistics = serde_json::from_slice(statistics).ok()?;
    let broker = statistics
        .brokers
        .into_values()
        .max_by_key(|broker| broker.throttle.max)?;
    (broker.throttle.max > 0).then(|| (broker.nodename, Duration::from_millis(broker.throttle.max)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_broker_with_the_longest_pause_is_named() {
        let of = |a: u32, b: u32| {
            let broker = |name, max| serde_json::json!({"nodename": name, "throttle": {"max": max, "cnt": 1}});
            let statistics = serde_json::json!({"brokers": {"a:1/1": broker("a:1", a), "b:1/2": broker("b:1", b)}, "topics": {}});
            longest(statistics.to_string().as_bytes())
        };
        assert_eq!(of(0, 0), None);
        assert_eq!(of(20, 3000), Some(("b:1".into(), Duration::from_secs(3))));
    }
}
