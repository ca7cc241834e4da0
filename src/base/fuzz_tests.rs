//! A test whose name begins with `fuzz_` checks its seeds. Under `scripts/fuzz`, libFuzzer then mutates them.

/// `check` panics if the code under test mishandles the input.
pub fn fuzz(seeds: &[impl AsRef<[u8]>], check: impl Fn(&[u8]) + 'static) {
    seeds.iter().for_each(|seed| check(seed.as_ref()));
    #[cfg(fuzzing)]
    libfuzzer::run(seeds, Box::new(check));
}

pub fn fuzz_text(seeds: &[impl AsRef<[u8]>], check: impl Fn(&str) + 'static) {
    fuzz(seeds, move |bytes| check(&String::from_utf8_lossy(bytes)));
}

#[cfg(fuzzing)]
#[expect(unsafe_code)]
mod libfuzzer {
    use std::{
        cell::OnceCell,
        env,
        ffi::{CString, c_char, c_int},
        fs, slice,
        time::{Duration, Instant},
    };

    type Check = Box<dyn Fn(&[u8])>;

    /// libFuzzer's own timeout needs the main thread, which a test does not have.
    const SLOWEST: Duration = Duration::from_secs(25);

    thread_local!(static CHECK: OnceCell<Check> = const { OnceCell::new() });

    unsafe extern "C" {
        fn LLVMFuzzerRunDriver(
            count: *mut c_int,
            arguments: *mut *mut *mut c_char,
            check: extern "C" fn(*const u8, usize) -> c_int,
        ) -> c_int;
    }

    /// A panic aborts here, and libFuzzer saves the input.
    extern "C" fn check_one(data: *const u8, size: usize) -> c_int {
        // SAFETY: libFuzzer lends an allocation of this size for the call.
        let input = unsafe { slice::from_raw_parts(data, size) };
        let began = Instant::now();
        CHECK.with(|check| check.get().unwrap()(input));
        assert!(began.elapsed() < SLOWEST, "too slow");
        0
    }

    /// Uses the folder `corpus` of the working directory, and ends the process.
    pub fn run(seeds: &[impl AsRef<[u8]>], check: Check) {
        for (n, seed) in seeds.iter().enumerate() {
            fs::write(format!("corpus/seed-{n}"), seed).unwrap();
        }
        CHECK.with(|cell| assert!(cell.set(check).is_ok()));
        let line = format!("fuzz corpus {}", env::var("FUZZ_FLAGS").unwrap());
        let words = line.split(' ').map(|word| CString::new(word).unwrap());
        let mut arguments: Vec<_> = words.map(CString::into_raw).collect();
        let mut count = arguments.len() as c_int;
        // SAFETY: there are `count` C strings, which are never freed.
        unsafe { LLVMFuzzerRunDriver(&mut count, &mut arguments.as_mut_ptr(), check_one) };
    }
}
