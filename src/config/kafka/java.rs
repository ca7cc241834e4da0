//! Properties and files of Kafka's Java client, which teams paste from Kafka Connect or from their
//! provider's console. Each is refused with what takes its place; no value is shown.

use std::{fs::File, io::Read as _};

use super::Properties;

const LEAVE_OUT: &str = "leave it out";
const USE_CA: &str = "use ssl.ca.location, a PEM file of the authorities; \
    `keytool -list -rfc -keystore FILE > ca.pem` exports one";
const USE_PKCS12: &str = "use ssl.certificate.location and ssl.key.location (PEM), or convert it: \
    `keytool -importkeystore -srckeystore FILE -destkeystore client.p12 -deststoretype PKCS12`";

/// Returns one message for each property that only the Java client understands.
pub fn objections(properties: &Properties) -> Vec<String> {
    let objection = |(name, value): &(String, String)| {
        let why = match instead(name) {
            Some(instead) => format!("only the Java client has this property; {instead}"),
            None => of_value(name, value)?,
        };
        Some(format!("kafka.properties.{name}: {why}"))
    };
    properties.0.iter().filter_map(objection).collect()
}

fn instead(name: &str) -> Option<&'static str> {
    let starts = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    Some(match name {
        "sasl.jaas.config" => "use sasl.username and sasl.password",
        "ssl.truststore.location" => USE_CA,
        "ssl.truststore.certificates" => "use ssl.ca.pem",
        "ssl.truststore.password" | "ssl.truststore.type" => {
            "leave it out: ssl.ca.location, a PEM file, takes the truststore's place"
        }
        "ssl.keystore.type" => "leave it out: ssl.keystore.location is always PKCS12",
        "ssl.keystore.key" => "use ssl.key.pem",
        "ssl.keystore.certificate.chain" => "use ssl.certificate.pem",
        "max.request.size" => "use message.max.bytes",
        "buffer.memory" => "use delivery.in_flight_bytes of walpost",
        "send.buffer.bytes" => "use socket.send.buffer.bytes",
        "receive.buffer.bytes" => "use socket.receive.buffer.bytes",
        "partitioner.class" => {
            "leave it out: the default partitioner, murmur2_random, places keys as Java's does"
        }
        "interceptor.classes" => "leave it out: Java classes cannot be loaded",
        "compression.gzip.level" | "compression.lz4.level" | "compression.zstd.level" => {
            "use compression.level"
        }
        "default.api.timeout.ms"
        | "max.block.ms"
        | "metadata.max.idle.ms"
        | "metric.reporters"
        | "security.providers"
        | "socket.connection.setup.timeout.max.ms"
        | "ssl.enabled.protocols"
        | "ssl.engine.factory.class"
        | "ssl.keymanager.algorithm"
        | "ssl.protocol"
        | "ssl.provider"
        | "ssl.secure.random.implementation"
        | "ssl.trustmanager.algorithm" => LEAVE_OUT,
        _ if starts(&["metrics.", "partitioner."]) => LEAVE_OUT,
        _ if starts(&["sasl.login.", "sasl.client.callback."]) => {
            "leave it out, and log in with sasl.username and sasl.password"
        }
        _ if starts(&["key.", "value."]) => {
            "leave it out: there are no serializers or converters, `format` in [[outbox]] decides what a record holds"
        }
        _ if starts(&[
            "schema.registry.",
            "basic.auth.",
            "auto.register.",
            "use.latest.",
        ]) =>
        {
            "leave it out: walpost takes a schema registry from [registry], and `format` selects the encoding"
        }
        _ if starts(&["producer.", "consumer.", "admin.", "spring."]) => {
            "write its name without the prefix, as in \"linger.ms\""
        }
        _ => return None,
    })
}

/// Names that both clients have, with a value that only Java's takes.
fn of_value(name: &str, value: &str) -> Option<String> {
    match name {
        "ssl.endpoint.identification.algorithm" if value.is_empty() => Some(
            "an empty value is the Java client's way to skip the check of the broker's name; write \"none\"".into(),
        ),
        "ssl.ca.location" if store(value).is_some() => {
            Some(format!("the file is a Java truststore, or otherwise not PEM; {USE_CA}"))
        }
        "ssl.keystore.location" if store(value) == Some(Store::Java) => {
            Some(format!("the file is a Java keystore (JKS), not PKCS12; {USE_PKCS12}"))
        }
        _ => None,
    }
}

#[derive(PartialEq)]
enum Store {
    /// JKS or JCEKS.
    Java,
    /// PKCS12, or a single certificate.
    Der,
}

/// Recognizes a binary store by its first bytes: `keytool` also writes PKCS12 into `*.jks`.
fn store(path: &str) -> Option<Store> {
    // Reading from a pipe would take the bytes away from librdkafka.
    std::fs::metadata(path).ok().filter(|file| file.is_file())?;
    let mut magic = [0; 4];
    File::open(path).ok()?.read_exact(&mut magic).ok()?;
    match magic {
        [0xfe, 0xed, 0xfe, 0xed] | [0xce, 0xce, 0xce, 0xce] => Some(Store::Java),
        [0x30, 0x80..=0x84, ..] => Some(Store::Der),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(name: &str, value: &str) -> String {
        objections(&Properties(vec![(name.into(), value.into())])).concat()
    }

    #[test]
    fn a_java_property_is_refused_with_its_replacement_and_without_its_value() {
        for (name, instead) in [
            ("sasl.jaas.config", "sasl.username and sasl.password"),
            ("ssl.truststore.location", "ssl.ca.location"),
            ("ssl.truststore.password", "leave it out"),
            ("max.request.size", "message.max.bytes"),
            ("key.serializer", "leave it out"),
            ("basic.auth.user.info", "[registry]"),
            ("producer.override.linger.ms", "without the prefix"),
        ] {
            let said = said(name, "hunter2");
            assert!(said.contains(name) && said.contains(instead), "{said}");
            assert!(!said.contains("hunter2"), "{said}");
        }
        let name = "ssl.endpoint.identification.algorithm";
        assert!(said(name, "").contains("\"none\""));
        assert_eq!(said(name, "https") + &said("partitioner", "fnv1a"), "");
    }

    #[test]
    fn a_java_store_is_recognized_by_its_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        for (bytes, as_ca, as_keystore) in [
            (&b"\xfe\xed\xfe\xed"[..], false, false),
            (b"\x30\x82\x04\x01", false, true),
            (b"-----BEGIN", true, true),
        ] {
            std::fs::write(path, bytes).unwrap();
            assert_eq!(said("ssl.ca.location", path).is_empty(), as_ca);
            assert_eq!(said("ssl.keystore.location", path).is_empty(), as_keystore);
        }
    }
}
