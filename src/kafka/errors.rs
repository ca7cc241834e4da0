//! librdkafka's errors in the words of the core.

use anyhow::anyhow;
use rdkafka::{
    ClientConfig,
    error::KafkaError,
    types::{RDKafkaConfRes, RDKafkaErrorCode as Native, RDKafkaRespErr},
};

use crate::{
    base::error::{Exit, Stop},
    core::sink::kafka::error_code::{Code, spelled},
    stop,
};

impl From<Native> for Code {
    fn from(code: Native) -> Code {
        match code {
            Native::QueueFull => Code::QueueFull,
            Native::PurgeQueue => Code::PurgeQueue,
            Native::UnknownPartition => Code::UnknownPartition,
            Native::UnknownTopic => Code::UnknownTopic,
            Native::UnknownTopicOrPartition => Code::UnknownTopicOrPartition,
            Native::TopicAuthorizationFailed => Code::TopicAuthorizationFailed,
            Native::UnsupportedForMessageFormat => Code::UnsupportedForMessageFormat,
            Native::UnsupportedCompressionType => Code::UnsupportedCompressionType,
            Native::MessageSizeTooLarge => Code::MessageSizeTooLarge,
            Native::InvalidMessageSize => Code::InvalidMessageSize,
            Native::MessageBatchTooLarge => Code::MessageBatchTooLarge,
            Native::InvalidTimestamp => Code::InvalidTimestamp,
            Native::InvalidRecord => Code::InvalidRecord,
            Native::InvalidTopic => Code::InvalidTopic,
            other => Code::Other(other as i32),
        }
    }
}

/// As in metrics, log and dead letters.
pub fn code_name(code: impl Into<Code>) -> String {
    match code.into() {
        Code::Other(number) => {
            let known = RDKafkaRespErr::try_from(number).map(Native::from);
            let name = known.map_or("Unknown".into(), |code| format!("{code:?}"));
            spelled(&name, number < 0)
        }
        code => code.name(),
    }
}

/// Returns whether a broker has sent this error. Those that the client raises by itself have negative codes.
pub(super) fn is_brokers_answer(error: &KafkaError) -> bool {
    let code = match error {
        KafkaError::AdminOp(code) => Some(*code),
        _ => error.rdkafka_error_code(),
    };
    code.is_some_and(|code| code as i32 > 0)
}

/// How those of librdkafka's reasons begin that repeat no value, or only a number or a word that
/// the library knows.
const WITHOUT_SECRET: [&str; 4] = [
    "Configuration property ",
    "Expected bool value ",
    "Property ",
    "Unsupported value ",
];

/// Says why there is no client. The error's own text repeats the value of a property, which may be
/// a secret under a misspelt name.
pub fn no_producer(error: KafkaError) -> anyhow::Error {
    let KafkaError::ClientConfig(result, reason, name, _) = error else {
        return error.into();
    };
    if result == RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN {
        let hint = if name.contains(char::is_uppercase) {
            "; names are in lower case"
        } else {
            ""
        };
        return anyhow!("{name}: librdkafka has no such property{hint}");
    }
    // librdkafka builds without OIDC, and without an error, where it finds no curl.
    if reason.contains("OIDC depends on libcurl") {
        return anyhow!(
            "{name}: this build has no OIDC. Install libcurl's headers (Debian: libcurl4-openssl-dev), and build walpost again with its default features"
        );
    }
    let reason = if WITHOUT_SECRET.iter().any(|start| reason.starts_with(start)) {
        reason.trim_end()
    } else if name == "compression.type" {
        "write none, gzip, snappy, lz4 or zstd"
    } else {
        "see its CONFIGURATION.md for the valid ones"
    };
    anyhow!("{name}: librdkafka doesn't accept this value: {reason}")
}

/// Refuses a property that librdkafka doesn't take, without making a client. Waiting cannot help.
pub fn check_properties(settings: &ClientConfig) -> Result<(), Stop> {
    match settings.create_native_config() {
        Ok(_) => Ok(()),
        Err(error) => Err(stop!(
            Exit::Usage,
            "kafka.properties: {}",
            no_producer(error)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::sink::Class;

    /// All codes with names.
    fn natives() -> impl Iterator<Item = Native> {
        let errors = (-199..200).filter_map(|number| RDKafkaRespErr::try_from(number).ok());
        errors.map(Native::from)
    }

    #[test]
    fn codes_keep_their_names() {
        for native in natives() {
            let name = spelled(&format!("{native:?}"), (native as i32) < 0);
            assert_eq!(code_name(native), name);
        }
        assert_eq!(code_name(Native::MessageTimedOut), "_MESSAGE_TIMED_OUT");
        assert_eq!(
            code_name(Native::MessageSizeTooLarge),
            "MESSAGE_SIZE_TOO_LARGE"
        );
    }

    #[test]
    fn what_is_not_known_waits() {
        for code in [
            Native::ClusterAuthorizationFailed,
            Native::Authentication,
            Native::PurgeQueue,
            Native::PurgeInflight,
            Native::MessageTimedOut,
            Native::NotEnoughReplicas,
            Native::GaplessGuarantee,
            Native::Unknown,
            // A response that cannot be read: the record may have arrived.
            Native::BadMessage,
            Native::PolicyViolation,
            Native::ThrottlingQuotaExceeded,
        ] {
            assert_eq!(Code::from(code).class(), Class::Transient, "{code:?}");
        }
        let faults = natives().filter(|code| Code::from(*code).class() != Class::Transient);
        assert_eq!(faults.count(), 12);
    }

    #[test]
    fn a_build_without_oidc_names_what_it_lacked() {
        let reason = "Configuration property \"sasl.oauthbearer.method\" not supported in this build: OAuth/OIDC depends on libcurl and \
            OpenSSL which were not available at build time";
        let error = KafkaError::ClientConfig(
            RDKafkaConfRes::RD_KAFKA_CONF_INVALID,
            reason.into(),
            "sasl.oauthbearer.method".into(),
            "oidc".into(),
        );
        let told = no_producer(error).to_string();
        assert!(told.contains("libcurl4-openssl-dev"), "{told}");
    }

    #[test]
    fn a_refused_property_is_named_without_its_value() {
        let refused = |name: &str, value: &str| {
            let made = rdkafka::ClientConfig::new()
                .set(name, value)
                .create_native_config();
            no_producer(made.err().expect("refused")).to_string()
        };
        assert_eq!(
            refused("sasl.passwrd", "hunter2"),
            "sasl.passwrd: librdkafka has no such property"
        );
        assert_eq!(
            refused("compression.type", "hunter2"),
            "compression.type: librdkafka doesn't accept this value: write none, gzip, snappy, lz4 or zstd"
        );
        assert!(!refused("debug", "broker,hunter2").contains("hunter2"));
        assert!(refused("message.max.bytes", "5").ends_with("1000..1000000000"));
        assert!(refused("check.crcs", "hunter2").ends_with("true or false"));
    }
}
