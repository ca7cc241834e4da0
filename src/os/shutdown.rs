//! Signals → two tokens: the first SIGTERM or SIGINT asks to finish, the second one to end at once.
//! SIGHUP, which a closed terminal or a habit of reloading sends, changes nothing.

use anyhow::Context as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::base::error::Exit;

#[derive(Clone, Default)]
pub struct Shutdown {
    /// Finish what is open, flush, confirm, end.
    pub requested: CancellationToken,
    /// End at once; what is not confirmed will be sent again.
    pub forced: CancellationToken,
}

impl Shutdown {
    /// Listens to the process's signals from now on.
    pub fn on_signals() -> anyhow::Result<Self> {
        let shutdown = Shutdown::default();
        let mut terminate = signal(SignalKind::terminate()).context("listen to SIGTERM")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("listen to SIGINT")?;
        let mut hang_up = signal(SignalKind::hangup()).context("listen to SIGHUP")?;
        let tokens = shutdown.clone();
        tokio::spawn(async move {
            loop {
                let name = tokio::select! {
                    _ = terminate.recv() => "SIGTERM",
                    _ = interrupt.recv() => "SIGINT",
                    _ = hang_up.recv() => {
                        info!(
                            signal = "SIGHUP",
                            "SIGHUP ignored: changed password, token and certificate files are reloaded without it; other settings need \
                             a restart"
                        );
                        continue;
                    }
                };
                if tokens.requested.is_cancelled() {
                    warn!(signal = name, "second signal: stopping without waiting");
                    tokens.forced.cancel();
                } else {
                    info!(signal = name, "stopping");
                    tokens.requested.cancel();
                }
            }
        });
        Ok(shutdown)
    }

    /// `None`: a stop was requested first, and the work is dropped.
    pub async fn until_requested<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        until(&self.requested, work).await
    }

    /// The same for work that is part of stopping, which only the second signal ends.
    pub async fn until_forced<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        until(&self.forced, work).await
    }
}

/// Unlike with `run_until_cancelled`, the stop wins if both are ready: the work takes no further step after it.
pub async fn until<T>(stop: &CancellationToken, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = stop.cancelled() => None,
        done = work => Some(done),
    }
}

/// Ends the process without the exit handlers of C libraries. Those free OpenSSL's state, which a thread that is
/// starting a Kafka client may still use, so the process would die of SIGSEGV instead of returning its code.
///
/// It does not flush an unfinished line of stdout, whose lock a thread may hold while it waits for a full pipe.
#[expect(unsafe_code)]
pub fn exit(code: i32) -> ! {
    unsafe extern "C" {
        safe fn _exit(code: i32) -> !;
    }
    _exit(code)
}

/// Held by a task whose answer the publisher waits for without a limit. If the task panics the answer never comes, so
/// the process ends, and starts again with what the slot holds.
pub struct Vital;

impl Drop for Vital {
    fn drop(&mut self) {
        // A unit test that fails drops its tasks, and must not take its report and the other tests along.
        #[cfg(test)]
        if std::env::var_os(tests::CHILD).is_none() {
            return;
        }
        if std::thread::panicking() {
            exit(Exit::Error as i32);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command, time::Duration};

    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    pub const CHILD: &str = "WALPOST_TEST_PANICS";

    #[tokio::test]
    async fn a_hang_up_is_no_end() {
        let shutdown = Shutdown::on_signals().unwrap();
        kill_process(getpid(), Signal::HUP).unwrap();
        kill_process(getpid(), Signal::TERM).unwrap();
        shutdown.requested.cancelled().await;
        assert!(!shutdown.forced.is_cancelled());
    }

    #[tokio::test]
    async fn each_signal_ends_its_own_work_even_if_that_is_ready() {
        let shutdown = Shutdown::default();
        assert_eq!(shutdown.until_requested(async {}).await, Some(()));
        shutdown.requested.cancel();
        assert_eq!(shutdown.until_requested(async {}).await, None);
        assert_eq!(shutdown.until_forced(async {}).await, Some(()));
        shutdown.forced.cancel();
        assert_eq!(shutdown.until_forced(async {}).await, None);
    }

    /// In a process of its own, which is this test once more.
    #[test]
    fn a_vital_task_that_panics_ends_the_process() {
        if env::var_os(CHILD).is_some() {
            // As a thread does that waits for a full pipe.
            let _output = std::io::stdout().lock();
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.spawn(async {
                let _vital = Vital;
                tokio::task::yield_now().await;
                panic!("no thread");
            });
            std::thread::sleep(Duration::from_secs(60));
            return;
        }
        let name = "os::shutdown::tests::a_vital_task_that_panics_ends_the_process";
        let mut child = Command::new(env::current_exe().unwrap());
        let ended = child
            .args(["--exact", name])
            .env(CHILD, "1")
            .output()
            .unwrap();
        assert_eq!(ended.status.code(), Some(Exit::Error as i32));
    }
}
