//! The limit on open files, which sockets count towards.

use rustix::process::{Resource, getrlimit, setrlimit};

/// A command that walpost starts inherits the limit, and some close each possible file first.
const ENOUGH: u64 = 65_536;

/// Raises the soft limit, which is often 1,024, as far as the hard one allows.
pub fn raise_limit() {
    let mut limits = getrlimit(Resource::Nofile);
    let wanted = limits.maximum.map_or(ENOUGH, |hard| hard.min(ENOUGH));
    if limits.current.is_some_and(|soft| soft < wanted) {
        limits.current = Some(wanted);
        // If that is forbidden, the process works within the old limit.
        let _ = setrlimit(Resource::Nofile, limits);
    }
}

pub fn limit() -> usize {
    let soft = getrlimit(Resource::Nofile).current;
    soft.map_or(ENOUGH, |soft| soft.min(ENOUGH)) as usize
}
