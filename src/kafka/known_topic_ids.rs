//! The topic ids by which a client fetches. If a topic is created again, librdkafka adopts the new id and keeps its
//! offsets, and no public call or error shows that. So this module calls the library's internal functions.

#![expect(unsafe_code)]

use std::ffi::{CStr, c_int, c_void};

use rdkafka::{ClientContext, client::Client};
use rdkafka_sys::{rd_kafka_Uuid_base64str, rd_kafka_Uuid_destroy, rd_kafka_Uuid_t, rd_kafka_t};

type Destroy = unsafe extern "C" fn(*mut rd_kafka_Uuid_t);

unsafe extern "C" {
    fn rd_list_new(capacity: c_int, destroy_element: Destroy) -> *mut c_void;
    /// Returns null beyond the end.
    fn rd_list_elem(list: *const c_void, index: c_int) -> *mut rd_kafka_Uuid_t;
    fn rd_list_destroy(list: *mut c_void);
    /// Adds a copy of each known id to the list.
    fn rd_kafka_local_topic_ids_to_list(client: *mut rd_kafka_t, list: *mut c_void);
}

/// Returns whether the client has a topic with another id than `id`. It asks no broker.
pub fn has_other_topic_id(client: &Client<impl ClientContext>, id: &str) -> bool {
    // SAFETY: the client is alive. The list owns the ids and their texts, and is destroyed after the last read.
    unsafe {
        let list = rd_list_new(0, rd_kafka_Uuid_destroy);
        rd_kafka_local_topic_ids_to_list(client.native_ptr(), list);
        let has_other = (0..)
            .map(|index| rd_list_elem(list, index))
            .take_while(|known| !known.is_null())
            .map(|known| rd_kafka_Uuid_base64str(known))
            .any(|known| known.is_null() || CStr::from_ptr(known).to_bytes() != id.as_bytes());
        rd_list_destroy(list);
        has_other
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rdkafka::{
        ClientConfig,
        mocking::MockCluster,
        producer::{BaseProducer, BaseRecord, Producer as _},
    };

    use super::*;
    use crate::kafka::topic_id;

    #[test]
    fn a_client_has_the_id_that_kafka_describes() {
        let timeout = Duration::from_secs(60);
        let kafka = MockCluster::new(1).unwrap();
        kafka.create_topic("t", 1, 1).unwrap();
        let mut settings = ClientConfig::new();
        settings.set("bootstrap.servers", kafka.bootstrap_servers());
        let producer: BaseProducer = settings.create().unwrap();
        let client = producer.client();
        assert!(!has_other_topic_id(client, "any"));

        let record = BaseRecord::<(), _>::to("t").payload("");
        producer.send(record).unwrap();
        producer.flush(timeout).unwrap();
        let id = topic_id(client, 1, "t", timeout).unwrap().unwrap();
        assert!(!has_other_topic_id(client, &id));
        assert!(has_other_topic_id(client, "any"));
    }
}
