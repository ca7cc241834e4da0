//! The allocator. The library does everything else.

/// The Kafka client's too, where the platform has it so: each record has a dozen allocations there that
/// another thread frees, which takes glibc's allocator twice the time.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Its configuration, read by this name as a C string: memory follows neither the number of cores nor
/// what was in flight a while ago. Variable `MALLOC_CONF` has the last word.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 62] =
    b"narenas:2,dirty_decay_ms:200,muzzy_decay_ms:0,tcache_max:4096\0";

fn main() -> std::process::ExitCode {
    #[cfg(all(feature = "jemalloc", target_os = "linux"))]
    let allocator = Some(("jemalloc", jemalloc()));
    #[cfg(not(all(feature = "jemalloc", target_os = "linux")))]
    let allocator = None;
    walpost::main(allocator)
}

/// Of "5.3.1-0-g81034ce1".
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
fn jemalloc() -> String {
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
    all.split('-').next().unwrap_or_default().to_owned()
}
