//! Replaces the C library's `poll`, to keep the broker threads of librdkafka 2.16 from busy waiting.
//!
//! An idempotent producer sends nothing more to a partition that has five records in flight. But
//! `rd_kafka_toppar_producer_serve` has by then asked for an immediate wake-up for the queued ones.
//! So the broker's thread polls with timeout 0 until the acknowledgement arrives, which takes a
//! core for each producer and broker. No property changes that.
//!
//! A broker's thread whose polls with timeout 0 keep finding nothing therefore waits for up to 1 ms.
//! An answer or a new record ends that wait at once, as the thread polls for both. For any other
//! thread, `poll` does what the C library's does.
//!
//! Delete this module when its test `librdkafka_still_busy_waits` fails after an upgrade.

#![expect(unsafe_code)]

use std::{
    cell::Cell,
    ffi::{c_int, c_ulong, c_void},
    ptr,
};

/// This many empty polls in a row are a busy wait.
const BUSY_AFTER: u8 = 2;

/// How librdkafka's name for a broker's thread begins. The broker's id follows.
const BROKER_THREAD: &[u8] = b"rdk:broker";

const PR_GET_NAME: c_int = 16;

thread_local! {
    static EMPTY_POLLS: Cell<u8> = const { Cell::new(0) };
}

#[repr(C)]
struct Timespec {
    seconds: i64,
    nanoseconds: i64,
}

unsafe extern "C" {
    fn ppoll(fds: *mut c_void, n: c_ulong, limit: *const Timespec, mask: *const c_void) -> c_int;
    fn prctl(option: c_int, ...) -> c_int;
}

/// Returns whether librdkafka runs this thread for a broker.
fn is_broker_thread() -> bool {
    let mut name = [0_u8; 16];
    // SAFETY: the kernel writes at most 16 bytes. If it fails, the name stays empty.
    unsafe { prctl(PR_GET_NAME, name.as_mut_ptr()) };
    #[cfg(test)]
    tests::on_busy_wait(&name);
    name.starts_with(BROKER_THREAD)
}

/// # Safety
///
/// As for poll(2): `fds` points to `count` entries.
#[unsafe(no_mangle)]
unsafe extern "C" fn poll(fds: *mut c_void, count: c_ulong, millis: c_int) -> c_int {
    let empty = EMPTY_POLLS.get();
    let is_busy = millis == 0 && empty >= BUSY_AFTER && is_broker_thread();
    let wait = if is_busy { 1 } else { i64::from(millis) };
    let limit = Timespec {
        seconds: wait / 1000,
        nanoseconds: wait % 1000 * 1_000_000,
    };
    let limit = if wait < 0 {
        ptr::null()
    } else {
        &raw const limit
    };
    // SAFETY: the entries are the caller's, the limit outlives the call, and no signal is masked.
    let ready = unsafe { ppoll(fds, count, limit, ptr::null()) };
    let is_empty = millis == 0 && ready == 0;
    EMPTY_POLLS.set(if is_empty { empty.saturating_add(1) } else { 0 });
    ready
}

/// C code calls this instead of `poll` if it is compiled with `_FORTIFY_SOURCE`. The C library's own would bypass our `poll`.
///
/// # Safety
///
/// `fds` points to `size` bytes of entries.
#[cfg(target_env = "gnu")]
#[unsafe(no_mangle)]
unsafe extern "C" fn __poll_chk(
    fds: *mut c_void,
    count: c_ulong,
    millis: c_int,
    size: c_ulong,
) -> c_int {
    const ENTRY_SIZE: c_ulong = 8;
    assert!(count <= size / ENTRY_SIZE, "poll: buffer overflow");
    // SAFETY: `fds` has at least `count` entries.
    unsafe { poll(fds, count, millis) }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
        thread,
        time::{Duration, Instant},
    };

    use rdkafka::{
        mocking::MockCluster,
        producer::{BaseProducer, BaseRecord},
    };

    use super::*;
    use crate::{config::Delivery, kafka::settings::main_producer};

    /// The busy polls of the threads for broker 7, which no other test has.
    static BUSY_POLLS: AtomicUsize = AtomicUsize::new(0);

    pub fn on_busy_wait(thread: &[u8]) {
        BUSY_POLLS.fetch_add(thread.starts_with(b"rdk:broker7\0").into(), Relaxed);
    }

    #[test]
    fn a_busy_wait_of_a_broker_thread_sleeps_until_the_thread_waits_by_itself() {
        let test = || {
            // SAFETY: no entry is read.
            let poll = |millis| assert_eq!(unsafe { poll(ptr::null_mut(), 0, millis) }, 0);
            let began = Instant::now();
            (0..BUSY_AFTER + 10).for_each(|_| poll(0));
            assert!(began.elapsed() >= Duration::from_millis(10));
            poll(1);
            assert_eq!(EMPTY_POLLS.get(), 0);
        };
        let named = thread::Builder::new().name("rdk:broker1".into());
        named.spawn(test).unwrap().join().unwrap();
        assert!(!is_broker_thread());
    }

    /// A thread that waits for a record or an answer has a few empty polls in a row, not hundreds.
    #[test]
    fn librdkafka_still_busy_waits() {
        let kafka = MockCluster::new(7).unwrap();
        kafka.create_topic("t", 1, 1).unwrap();
        kafka.partition_leader("t", 0, Some(7)).unwrap();
        kafka
            .broker_round_trip_time(7, Duration::from_millis(200))
            .unwrap();
        let single = [("batch.num.messages".to_owned(), "1".to_owned())];
        let settings = main_producer(
            &kafka.bootstrap_servers(),
            &single,
            &Delivery::default(),
            "test",
        );
        let producer: BaseProducer = settings.create().unwrap();
        // Five are in flight at a time, so others are queued for a minute.
        for _ in 0..1500 {
            producer
                .send(BaseRecord::<(), _>::to("t").payload(""))
                .unwrap();
        }
        let began = Instant::now();
        while BUSY_POLLS.load(Relaxed) < 300 {
            let fix = "librdkafka no longer busy waits, or names its threads otherwise";
            assert!(began.elapsed() < Duration::from_secs(60), "{fix}");
            producer.poll(Duration::from_millis(10));
        }
    }
}
