//! The limits of the configuration that its types don't express.

use std::time::Duration;

use super::{Config, kafka, mapping};

/// A value that cannot work: which key, and why.
#[derive(Debug)]
pub struct Problem {
    pub path: String,
    pub message: String,
}

impl Problem {
    pub fn new(path: impl Into<String>, message: impl Into<String>) -> Problem {
        Problem {
            path: path.into(),
            message: message.into(),
        }
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.path, self.message)
    }
}

pub(super) fn check(config: &Config) -> Result<(), Problem> {
    let sound = |path: &str, holds: bool, message: &str| match holds {
        true => Ok(()),
        false => Err(Problem::new(path, message)),
    };
    let Config {
        postgres,
        outbox,
        consumer,
        kafka,
        rabbitmq,
        registry,
        delivery,
        dead_letters,
        wal: _,
        cleanup,
        http,
        tracing,
    } = config;
    let name = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'_';
    sound(
        "postgres.slot",
        (1..=63).contains(&postgres.slot.len()) && postgres.slot.bytes().all(name),
        "a slot's name has 1 to 63 lower-case letters, digits and underscores",
    )?;
    sound(
        "postgres.publication",
        (1..=63).contains(&postgres.publication.len())
            && !postgres.publication.contains(char::is_control),
        "a publication's name has 1 to 63 bytes and no control characters",
    )?;
    sound(
        "postgres.group",
        postgres.group.len() <= 63 && postgres.group.bytes().all(|c| name(c) || c == b'-'),
        "a group's name has at most 63 lower-case letters, digits, underscores and hyphens",
    )?;
    sound(
        "postgres.group",
        postgres.group.is_empty() || !outbox.is_empty(),
        "applies only to `[[outbox]]` tables: remove it",
    )?;
    if let Some(one) = outbox
        .iter()
        .find(|one| postgres.auto_recover && one.takes_messages())
    {
        let setting = if one.messages {
            "messages"
        } else {
            "message_prefixes"
        };
        let message = format!(
            "no recovery brings back an event without a row: remove `auto_recover`, or `{setting}` of table {}",
            one.table
        );
        return Err(Problem::new("postgres.auto_recover", message));
    }
    let tick = Duration::from_millis(10);
    sound(
        "postgres.status_interval",
        postgres.status_interval >= tick,
        "must be at least 10ms",
    )?;
    sound(
        "postgres.receive_timeout",
        postgres.receive_timeout > postgres.status_interval,
        "must be longer than postgres.status_interval, or healthy connections time out between two reports",
    )?;
    sound(
        "outbox",
        !outbox.is_empty() || !consumer.is_empty(),
        "name the table to publish: `[[outbox]]` with `table = \"public.outbox\"`. To consume, add a `[[consumer]]` instead",
    )?;
    for (index, one) in consumer.iter().enumerate() {
        one.check_source(index, rabbitmq.is_some())?;
        one.check(index, &consumer[..index])?;
    }
    for (index, one) in outbox.iter().enumerate() {
        let earlier = &outbox[..index];
        sound(
            &format!("outbox.{index}.table"),
            earlier.iter().all(|other| other.table != one.table),
            &format!(
                "table {} is configured twice: remove one `[[outbox]]`",
                one.table
            ),
        )?;
        sound(
            &format!("outbox.{index}.messages"),
            !(one.messages && earlier.iter().any(|other| other.messages)),
            "only one table can have `messages = true`, and an earlier one has it",
        )?;
        mapping(one, index)?;
    }
    sound(
        "kafka.brokers",
        !kafka.brokers.trim().is_empty(),
        "write host:port, several with commas",
    )?;
    sound(
        "kafka.max_producers",
        (1..=32).contains(&kafka.max_producers),
        "write a number from 1 to 32",
    )?;
    kafka::refuse(kafka)?;
    kafka.token.check()?;
    if let Some(rabbitmq) = rabbitmq {
        rabbitmq.check(outbox)?;
    }
    postgres.check_password()?;
    sound(
        "tracing.enabled",
        !tracing.enabled || cfg!(feature = "opentelemetry"),
        "this walpost was built without the Cargo feature `opentelemetry`",
    )?;
    // librdkafka's queue bounds are 32-bit numbers: of messages, and of KiB.
    let most = i32::MAX as u64;
    sound(
        "delivery.in_flight_rows",
        (1..=most).contains(&(delivery.in_flight_rows as u64)),
        "1 to 2147483647 rows",
    )?;
    sound(
        "delivery.in_flight_bytes",
        (1..=most * 1024).contains(&delivery.in_flight_bytes),
        "must be 1 byte to 2 TiB",
    )?;
    registry.check(outbox, consumer)?;
    dead_letters.check()?;
    cleanup.check(outbox)?;
    super::outbox::delayed::check(outbox)?;
    let port = |address: &str| {
        address
            .rsplit_once(':')
            .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    sound(
        "http.listen",
        http.listen.is_empty() || port(&http.listen),
        "write address:port, such as \"127.0.0.1:9464\", or \"\" to switch it off",
    )?;
    let header = http.user_header.to_ascii_lowercase();
    let is_in_name = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    sound(
        "http.user_header",
        header.bytes().all(is_in_name),
        "write the name of a header, such as \"X-Forwarded-User\", or \"\" for none",
    )?;
    sound(
        "http.user_header",
        !header.ends_with("authorization") && header != "cookie",
        "this header has a secret, which the audit log would store; name the one with the user's name",
    )?;
    sound(
        "http.not_ready_after",
        !http.not_ready_after.is_zero(),
        "must be longer than zero",
    )
}
