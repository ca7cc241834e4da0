//! Makes jemalloc the allocator, if the feature `jemalloc` is on. This module is part of the binary,
//! not of the library.
//!
//! Where the platform allows it, jemalloc also replaces `malloc` for librdkafka. Each record causes a
//! dozen allocations there that another thread frees, which takes glibc's allocator twice the time.

#![cfg_attr(feature = "jemalloc", expect(unsafe_code))]

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc reads its settings from the C string with this name. With these, the process's memory
/// depends neither on the number of cores nor on what was in flight a while ago. The variable
/// `MALLOC_CONF` overrides them.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 62] =
    b"narenas:2,dirty_decay_ms:200,muzzy_decay_ms:0,tcache_max:4096\0";

/// Returns the allocator's name and version for `walpost --version`. jemalloc reports a text such as
/// "5.3.1-0-g81034ce1", of which this keeps the first part.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
pub fn name_and_version() -> Option<(&'static str, String)> {
    use std::{
        ffi::{CStr, c_char},
        ptr::null_mut,
    };
    unsafe extern "C" {
        fn mallctl(
            name: *const c_char,
            old: *mut *const c_char,
            old_size: *mut usize,
            new: *mut u8,
            new_size: usize,
        ) -> i32;
    }
    let mut version = c"unknown".as_ptr();
    let mut size = size_of_val(&version);
    // SAFETY: jemalloc's entry "version" is a pointer to a static C string, and so is what an error leaves in place.
    let all = unsafe {
        mallctl(c"version".as_ptr(), &mut version, &mut size, null_mut(), 0);
        CStr::from_ptr(version).to_string_lossy()
    };
    let version = all.split('-').next().unwrap_or_default();
    Some(("jemalloc", version.to_owned()))
}

#[cfg(not(all(feature = "jemalloc", target_os = "linux")))]
pub fn name_and_version() -> Option<(&'static str, String)> {
    None
}
