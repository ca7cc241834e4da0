//! How much harm a warning foretells, which decides its place in the report.

/// The heaviest comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Weight {
    /// Events can be lost, wrong or out of order.
    Events,
    /// The database, the publisher or a consumer can stop.
    Outage,
    /// Someone else can read events or secrets.
    Exposure,
    /// A repair would be harder, or something was not checked. A warning that is not listed has this weight.
    Other,
    /// It costs only speed or convenience, or needs a role that misuses the database.
    Minor,
}

impl Weight {
    /// Returns the weight of the warnings with this id.
    pub fn of(id: &str) -> Weight {
        match id {
            "consumer.compaction"
            | "consumer.columns"
            | "consumer.decode"
            | "consumer.event_id"
            | "consumer.gap"
            | "consumer.history"
            | "consumer.payload"
            | "consumer.queue_limit"
            | "consumer.queue_order"
            | "consumer.queue_shared"
            | "consumer.rows"
            | "consumer.versions"
            | "consumer.shared_id"
            | "dead_letters.open"
            | "kafka.compaction"
            | "kafka.copies"
            | "kafka.headers"
            | "kafka.keys"
            | "kafka.retention"
            | "kafka.settings"
            | "kafka.topic_case"
            | "marking.identity"
            | "marking.rows"
            | "marking.time_zone"
            | "postgres.standby_slots"
            | "rabbitmq.binding"
            | "shard.key_types"
            | "shard.missing"
            | "shard.unread"
            | "slot.failover"
            | "slot.standby"
            | "slot.synchronised"
            | "slot.timeline"
            | "table.delay"
            | "table.event_id"
            | "table.insert_order"
            | "table.key"
            | "table.large_objects"
            | "table.order_by"
            | "table.paths"
            | "table.quoted_json"
            | "table.relay"
            | "table.route"
            | "table.rows"
            | "table.topic"
            | "table.types"
            | "table.updates" => Weight::Events,
            "consumer.sequence"
            | "kafka.brokers"
            | "kafka.topic"
            | "kafka.topics"
            | "postgres.promotion"
            | "postgres.synchronous"
            | "postgres.version"
            | "postgres.wal_sender_timeout"
            | "publication.keyless"
            | "rabbitmq.alarm"
            | "schema.dump"
            | "slot.pressure"
            | "wal.idle_timeout"
            | "wal.limit"
            | "wal.others"
            | "wal.xmin" => Weight::Outage,
            "config.file" | "kafka.tls" | "postgres.tls" | "rabbitmq.tls" | "registry.tls" => {
                Weight::Exposure
            }
            "cleanup.index" | "cleanup.vacuum" | "config.tracing" | "delayed.index"
            | "kafka.properties" | "postgres.messages" | "registry.unused" | "slot.spill"
            | "table.index" | "table.tracing" => Weight::Minor,
            _ => Weight::Other,
        }
    }
}
