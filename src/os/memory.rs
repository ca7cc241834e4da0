//! Memory for giant rows. In a container an allocation succeeds and the kernel kills the process when it is used, so
//! the limit is checked first.

use std::{fs, hint::black_box, path::Path, sync::Mutex};

use tracing::warn;

/// In bytes: less than this is worth neither a look at the limit nor a line in the log.
const MUCH: usize = 16 << 20;

const FIX: &str = "raise the memory limit of this process or leave the row out, see docs/operate/rare-incidents.md#a-row-is-too-large-for-the-memory";

/// In bytes: what the rest of the process may need while a buffer is filled, at most.
const SPARE: usize = 64 << 20;

/// In bytes: with this much left, the largest rows fit beside each other.
const PLENTY: u64 = 4 << 30;

#[derive(Debug, thiserror::Error)]
#[error("not enough memory for a row of {0} bytes: {FIX}")]
pub struct NoRoom(pub usize);

/// An empty buffer of this capacity. `None`: there is not enough memory.
pub fn buffer(bytes: usize) -> Option<Vec<u8>> {
    static CHECKING: Mutex<()> = Mutex::new(());
    let mut buffer = Vec::new();
    buffer.try_reserve_exact(bytes).ok()?;
    if bytes <= MUCH {
        return Some(buffer);
    }
    let _alone = CHECKING.lock();
    match left(|path| fs::read_to_string(path).ok()) {
        Some(left) if left < bytes + SPARE.min(2 * bytes) => return None,
        // Only pages that were written count for the next check.
        Some(left) if (left as u64) < PLENTY => {
            for page in buffer.spare_capacity_mut().chunks_mut(4096) {
                black_box(page[0].write(0));
            }
        }
        _ => {}
    }
    Some(buffer)
}

/// The same for a row that is about to be read. A long one is logged, because a process that is killed cannot say why.
pub fn for_row(bytes: usize) -> anyhow::Result<Vec<u8>> {
    let buffer = buffer(bytes).ok_or(NoRoom(bytes))?;
    if bytes > MUCH {
        warn!("reading a row of {bytes} bytes; if memory runs out now, {FIX}");
    }
    Ok(buffer)
}

/// In bytes, up to the lowest limit of our control group and those above it. A group's own count of used memory includes
/// cached files, so only this process is counted.
fn left(read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let limit_of = |line: &str| {
        let (root, group, file) = match line.split_once(':')?.1.split_once(":/")? {
            ("", group) => ("/sys/fs/cgroup", group, "memory.max"),
            ("memory", group) => ("/sys/fs/cgroup/memory", group, "memory.limit_in_bytes"),
            _ => return None,
        };
        let groups = Path::new(group).ancestors();
        let limits = groups.filter_map(|group| read(&Path::new(root).join(group).join(file)));
        limits.filter_map(|text| text.trim().parse().ok()).min()
    };
    let groups = read(Path::new("/proc/self/cgroup"))?;
    let limit: usize = groups.lines().filter_map(limit_of).min()?;
    let status = read(Path::new("/proc/self/status"))?;
    let used = status.split_once("RssAnon:")?.1.split_whitespace().next()?;
    Some(limit.saturating_sub(used.parse::<usize>().ok()? << 10))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts_in_both_versions_of_control_groups() {
        for (groups, expected) in [
            ("0::/pod/walpost\n", Some(5000 - 2048)),
            ("4:memory:/docker/1\n1:cpu:/\n0::/\n", Some(7000 - 2048)),
            ("0::/\n", None),
        ] {
            let read = |path: &Path| {
                Some(String::from(match path.to_str()? {
                    "/proc/self/cgroup" => groups,
                    "/proc/self/status" => "VmRSS:\t 9 kB\nRssAnon:\t   2 kB\n",
                    "/sys/fs/cgroup/memory.max" => "max\n",
                    "/sys/fs/cgroup/pod/memory.max" => "5000\n",
                    "/sys/fs/cgroup/pod/walpost/memory.max" => "6000\n",
                    "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "7000\n",
                    _ => return None,
                }))
            };
            assert_eq!(left(read), expected, "{groups}");
        }
    }
}
