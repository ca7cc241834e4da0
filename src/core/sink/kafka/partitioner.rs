//! Computes the partition of a key, exactly as librdkafka would with the same properties. The sink
//! chooses partitions itself, because it counts the records in flight for each of them.

use std::time::Duration;

/// Hashes a key. The hash, modulo the number of partitions, is the key's partition.
type Hash = fn(&[u8]) -> u32;

/// What librdkafka's property `partitioner` and two related ones prescribe.
#[derive(Clone, Copy, Debug)]
pub struct Partitioner {
    /// The partitioner `random` has no hash, and sends every record to any partition.
    hash: Option<Hash>,
    /// A record without a key may go to any partition.
    null_anywhere: bool,
    /// A record with an empty key may go to any partition.
    empty_anywhere: bool,
    /// How long such records keep going to the same partition, so that batches fill.
    pub linger: Duration,
    /// How often the brokers are asked how many partitions a topic has.
    pub refresh: Duration,
}

impl Partitioner {
    /// Returns the partitioner with this name, adapted to the user's other properties. librdkafka
    /// checks their values.
    pub fn configured<'a>(name: &str, property: impl Fn(&str) -> Option<&'a str>) -> Self {
        let mut partitioner = Partitioner::named(name);
        let millis = |name| property(name)?.trim().parse::<i64>().ok();
        if let Some(linger) = millis("sticky.partitioning.linger.ms") {
            partitioner.linger = Duration::from_millis(linger.unsigned_abs());
        }
        match millis("topic.metadata.refresh.interval.ms") {
            Some(refresh @ 1..) => partitioner.refresh = Duration::from_millis(refresh as u64),
            Some(_) => partitioner.refresh = Duration::MAX,
            None => {}
        }
        partitioner
    }

    /// Returns the partitioner with this name. librdkafka itself refuses an unknown name.
    pub fn named(name: &str) -> Self {
        let (hash, null_anywhere, empty_anywhere): (Option<Hash>, bool, bool) = match name {
            "murmur2_random" => (Some(murmur2), true, false),
            "murmur2" => (Some(murmur2), false, false),
            "fnv1a_random" => (Some(fnv1a), true, false),
            "fnv1a" => (Some(fnv1a), false, false),
            "consistent_random" => (Some(crc32fast::hash), true, true),
            "consistent" => (Some(crc32fast::hash), false, false),
            _ => (None, true, true),
        };
        Partitioner {
            hash,
            null_anywhere,
            empty_anywhere,
            // librdkafka's defaults.
            linger: Duration::from_millis(10),
            refresh: Duration::from_secs(300),
        }
    }

    /// Returns whether all records of a key go to the same partition.
    pub fn keeps_keys(self) -> bool {
        self.hash.is_some()
    }

    /// Returns the key's partition among `count`, or `None` if the record may go to any.
    pub fn partition(self, key: Option<&[u8]>, count: usize) -> Option<usize> {
        let anywhere = match key {
            None => self.null_anywhere,
            Some([]) => self.empty_anywhere,
            Some(_) => false,
        };
        let (Some(hash), false) = (self.hash, anywhere) else {
            return None;
        };
        Some(hash(key.unwrap_or_default()) as usize % count.max(1))
    }
}

/// Computes the hash of Kafka's Java clients, without its sign bit.
fn murmur2(key: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c ^ key.len() as u32;
    let (words, tail) = key.as_chunks::<4>();
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ (word ^ (word >> 24)).wrapping_mul(M);
    }
    if !tail.is_empty() {
        for (place, byte) in tail.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * place);
        }
        hash = hash.wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    (hash ^ (hash >> 15)) & 0x7fff_ffff
}

/// Computes the hash of the Go client Sarama, which is the absolute value of FNV-1a.
fn fnv1a(key: &[u8]) -> u32 {
    let mix = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    key.iter()
        .fold(0x811c_9dc5, mix)
        .cast_signed()
        .unsigned_abs()
}

#[cfg(test)]
#[expect(unsafe_code)]
mod tests {
    use std::{ffi::c_void, ptr};

    use proptest::{prelude::*, test_runner::TestRunner};
    use rdkafka::{
        ClientConfig,
        bindings::{
            rd_kafka_msg_partitioner_consistent, rd_kafka_msg_partitioner_consistent_random,
            rd_kafka_msg_partitioner_fnv1a, rd_kafka_msg_partitioner_fnv1a_random,
            rd_kafka_msg_partitioner_murmur2, rd_kafka_msg_partitioner_murmur2_random,
            rd_kafka_msg_partitioner_random, rd_kafka_topic_destroy, rd_kafka_topic_new,
            rd_kafka_topic_t,
        },
        producer::{BaseProducer, Producer as _},
    };

    use super::*;

    type Theirs = unsafe extern "C" fn(
        *const rd_kafka_topic_t,
        *const c_void,
        usize,
        i32,
        *mut c_void,
        *mut c_void,
    ) -> i32;

    /// All that librdkafka has.
    const THEIRS: [(&str, Theirs); 7] = [
        ("consistent", rd_kafka_msg_partitioner_consistent),
        (
            "consistent_random",
            rd_kafka_msg_partitioner_consistent_random,
        ),
        ("fnv1a", rd_kafka_msg_partitioner_fnv1a),
        ("fnv1a_random", rd_kafka_msg_partitioner_fnv1a_random),
        ("murmur2", rd_kafka_msg_partitioner_murmur2),
        ("murmur2_random", rd_kafka_msg_partitioner_murmur2_random),
        ("random", rd_kafka_msg_partitioner_random),
    ];

    #[test]
    fn keys_go_where_librdkafka_sends_them() {
        let client: BaseProducer = ClientConfig::new().create().unwrap();
        let client = client.client().native_ptr();
        // SAFETY: the client is alive, the name ends with a zero byte, no configuration is given.
        let topic = unsafe { rd_kafka_topic_new(client, c"orders".as_ptr(), ptr::null_mut()) };
        let check = |name: &str, theirs: Theirs, key: Option<&[u8]>, count: i32| {
            let (start, length) = key.map_or((ptr::null(), 0), |key| (key.as_ptr(), key.len()));
            let none = ptr::null_mut();
            // SAFETY: they read the key, for its length, and the topic, which is alive.
            let choose = || unsafe { theirs(topic, start.cast(), length, count, none, none) };
            let first = choose();
            let is_random = (0..30).any(|_| choose() != first);
            let theirs = (!is_random).then_some(first as usize);
            let ours = Partitioner::named(name).partition(key, count as usize);
            prop_assert_eq!(ours, theirs, "{}: {:?} of {}", name, key, count);
            Ok(())
        };
        let cases = (any::<Vec<u8>>(), 2..10_000_i32);
        let result = TestRunner::default().run(&cases, |(key, count)| {
            for (name, theirs) in THEIRS {
                for key in [None, Some(&[][..]), Some(&key)] {
                    check(name, theirs, key, count)?;
                }
            }
            Ok(())
        });
        // SAFETY: made above, and not used again.
        unsafe { rd_kafka_topic_destroy(topic) };
        result.unwrap();
    }

    #[test]
    fn the_properties_of_the_client_apply() {
        let configured = Partitioner::configured("consistent", |name| match name {
            "sticky.partitioning.linger.ms" => Some("0"),
            _ => Some("2000"),
        });
        assert_eq!(configured.partition(None, 8), Some(0));
        assert_eq!(configured.linger, Duration::ZERO);
        assert_eq!(configured.refresh, Duration::from_secs(2));
    }

    #[test]
    fn keys_go_where_the_java_client_sends_them() {
        let java = Partitioner::named("murmur2_random");
        // org.apache.kafka.common.utils.Utils.murmur2("kafka") = 0xd067cf64.
        assert_eq!(
            java.partition(Some(b"kafka"), 1 << 20),
            Some((0x5067_cf64) % (1 << 20))
        );
        assert_eq!(java.partition(None, 8), None);
        assert!(java.partition(Some(b""), 8).is_some());
    }
}
