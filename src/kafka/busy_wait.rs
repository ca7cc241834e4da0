//! Replaces the C library's `poll` for the whole program, to keep librdkafka from busy waiting.
//!
//! An idempotent producer sends nothing more to a partition that has five records in flight. But
//! `rd_kafka_toppar_producer_serve` has by then asked for an immediate wake-up for the queued ones.
//! So the broker's thread polls with timeout 0 until the acknowledgement arrives, which takes a
//! core for each producer and broker. No property changes that.
//!
//! A thread whose polls with timeout 0 keep finding nothing therefore waits for up to 1 ms. An
//! answer or a new record ends that wait at once, as the thread polls for both.

use std::{
    cell::Cell,
    ffi::{c_int, c_ulong, c_void},
    ptr,
};

/// This many empty polls in a row are a busy wait.
const BUSY_AFTER: u8 = 2;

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
}

/// # Safety
///
/// As for poll(2): `fds` points to `count` entries.
#[unsafe(no_mangle)]
unsafe extern "C" fn poll(fds: *mut c_void, count: c_ulong, millis: c_int) -> c_int {
    let empty = EMPTY_POLLS.get();
    let is_busy = millis == 0 && empty >= BUSY_AFTER;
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

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn a_busy_wait_sleeps_until_the_thread_waits_by_itself() {
        // SAFETY: no entry is read.
        let poll = |millis| assert_eq!(unsafe { poll(ptr::null_mut(), 0, millis) }, 0);
        let began = Instant::now();
        (0..BUSY_AFTER + 10).for_each(|_| poll(0));
        assert!(began.elapsed() >= Duration::from_millis(10));
        poll(1);
        assert_eq!(EMPTY_POLLS.get(), 0);
    }
}
