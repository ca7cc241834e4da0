//! Counts connections, and Kafka's requests by their headers.

use bytes::Buf as _;

const METADATA: i16 = 3;
const OFFSET_COMMIT: i16 = 8;
const LIST_OFFSETS: i16 = 2;

#[derive(Clone, Copy, Debug, Default)]
pub struct KafkaRequests {
    pub connections: u64,
    pub for_metadata: u64,
    pub for_all_topics: u64,
    pub offset_commits: u64,
    pub offset_lookups: u64,
}

impl KafkaRequests {
    /// Counts the whole requests at the front of `sent`, and removes them.
    pub(super) fn count(&mut self, sent: &mut Vec<u8>) {
        while let Some((length, rest)) = sent.split_first_chunk()
            && let Some(request) = rest.get(..u32::from_be_bytes(*length) as usize)
        {
            self.count_one(request);
            let end = 4 + request.len();
            sent.drain(..end);
        }
    }

    fn count_one(&mut self, mut request: &[u8]) {
        match request.get_i16() {
            OFFSET_COMMIT => self.offset_commits += 1,
            LIST_OFFSETS => self.offset_lookups += 1,
            METADATA => {
                self.for_metadata += 1;
                assert!(request.get_i16() >= 9, "a version with compact arrays");
                let _correlation_id = request.get_i32();
                let client_id = request.get_i16().max(0) as usize;
                // After the header's tags comes the number of topics plus one, or 0 for all.
                let topics = request[client_id + 1];
                self.for_all_topics += u64::from(topics == 0);
            }
            _ => {}
        }
    }
}
