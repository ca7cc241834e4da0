//! Lets the publisher's thread wait for its replication socket itself.
//!
//! The runtime's workers watch all other sockets. For the stream that would cost a second wake-up
//! at each commit: the worker's, and then the publisher's.

use std::{cell::OnceCell, io};

use tokio::runtime::{Builder, Handle, Runtime};

thread_local! {
    static OWN: OnceCell<Handle> = const { OnceCell::new() };
}

/// Runs `future` on this thread. Its tasks, timers and sockets belong to `workers`, except the
/// sockets that it registers inside [`on_this_thread`]. It must not call `block_in_place`.
pub fn block_on<F: Future>(workers: &Runtime, future: F) -> io::Result<F::Output> {
    let own = Builder::new_current_thread().enable_io().build()?;
    OWN.with(|cell| cell.set(own.handle().clone()))
        .expect("called once");
    Ok(own.block_on(async {
        let _entered = workers.enter();
        future.await
    }))
}

/// Calls `register`, whose sockets then wake this thread directly if it is in [`block_on`].
pub fn on_this_thread<T>(register: impl FnOnce() -> T) -> T {
    OWN.with(|own| {
        let _entered = own.get().map(Handle::enter);
        register()
    })
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, os::unix::net::UnixStream, sync::mpsc, thread};

    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[test]
    fn a_socket_of_this_thread_is_read_while_the_only_worker_is_blocked() {
        let mut workers = Builder::new_multi_thread();
        let workers = workers.worker_threads(1).enable_all().build().unwrap();
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let (release, released) = mpsc::channel();
        let read = block_on(&workers, async {
            let mut ours = on_this_thread(|| tokio::net::UnixStream::from_std(ours)).unwrap();
            let task = tokio::spawn(async move {
                theirs.write_all(&[7]).unwrap();
                released.recv().unwrap();
                thread::current().id()
            });
            let read = ours.read_u8().await.unwrap();
            release.send(()).unwrap();
            assert_ne!(task.await.unwrap(), thread::current().id());
            read
        });
        assert_eq!(read.unwrap(), 7);
    }
}
