//! The warning of `walpost check` about a `kafka.brokers` that depends on one broker.

use super::cluster::Broker;
use crate::base::finding::Findings;

/// The port that librdkafka gives an address without one.
const DEFAULT_PORT: u16 = 9092;

/// Warns if the only configured address is that of one broker among several. A load balancer has an address of its own.
pub fn warn_of_sole_address(configured: &str, brokers: &[Broker], findings: &mut Findings) {
    let mut addresses = configured.split([',', ' ']).filter(|it| !it.is_empty());
    let (Some(address), None) = (addresses.next(), addresses.next()) else {
        return;
    };
    let address = address.rsplit("://").next().unwrap_or(address);
    let spellings = [address.to_owned(), format!("{address}:{DEFAULT_PORT}")];
    let (named, others): (Vec<_>, Vec<_>) = brokers
        .iter()
        .map(Broker::address)
        .partition(|it| spellings.iter().any(|one| one.eq_ignore_ascii_case(it)));
    if named.len() != 1 || others.is_empty() {
        return;
    }
    let message = format!(
        "brokers {configured}: that is one of {} brokers, and walpost cannot start while it is down",
        brokers.len()
    );
    let several: Vec<_> = named.into_iter().chain(others).take(3).collect();
    let fix = format!("set `kafka.brokers = \"{}\"`", several.join(","));
    findings.warn("kafka.brokers", configured, message, &fix);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_address_of_one_broker_among_several_gets_a_warning() {
        for (configured, hosts, warns) in [
            ("a:9092", &["a", "b"][..], true),
            ("SSL://A", &["a", "b"], true),
            ("[::1]:9092", &["::1", "::2"], true),
            ("a:9092", &["a"], false),
            ("a:9092, b:9092", &["a", "b", "c"], false),
            ("balancer:9092", &["a", "b"], false),
            ("gateway:9092", &["gateway", "gateway"], false),
        ] {
            let broker = |(id, host): (i32, &&str)| Broker {
                id,
                host: (*host).into(),
                port: 9092,
            };
            let brokers: Vec<_> = (1..).zip(hosts).map(broker).collect();
            let mut findings = Findings::default();
            warn_of_sole_address(configured, &brokers, &mut findings);
            assert_eq!(!findings.found().is_empty(), warns, "{configured}");
        }
    }
}
