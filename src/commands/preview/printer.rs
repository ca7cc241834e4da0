//! Writes lines to stdout on a thread of its own. A pager that waits for its user would otherwise
//! block the task that keeps the replication connection alive.

use std::{
    borrow::Cow,
    io::{self, Write as _},
    thread::JoinHandle,
};

use anyhow::Context as _;
use tokio::sync::mpsc;

use crate::{commands::output::TO_STDOUT, os::terminal::shown, tools::preview::Output};

/// A buffered printer passes its lines to the thread in chunks of about this size.
const CHUNK_BYTES: usize = 32 << 10;

/// Reading pauses while so many bytes wait.
const MAX_BUFFERED_BYTES: usize = 1 << 20;

pub struct Printer {
    buffer: Vec<u8>,
    /// A shorter buffer waits for more lines.
    min_chunk_bytes: usize,
    chunks: mpsc::Sender<Vec<u8>>,
    thread: JoinHandle<io::Result<()>>,
}

impl Printer {
    pub fn buffered() -> Printer {
        let (chunks, mut receiver) = mpsc::channel::<Vec<u8>>(1);
        let thread = std::thread::spawn(move || {
            let mut out = io::stdout().lock();
            while let Some(chunk) = receiver.blocking_recv() {
                out.write_all(&chunk)?;
                out.flush()?;
            }
            Ok(())
        });
        Printer {
            buffer: Vec::new(),
            min_chunk_bytes: CHUNK_BYTES,
            chunks,
            thread,
        }
    }

    /// Returns a printer that prints each line at once.
    pub fn unbuffered() -> Printer {
        Printer {
            min_chunk_bytes: 1,
            ..Printer::buffered()
        }
    }

    /// Passes the buffer to the thread. Returns `false` if the output is closed.
    async fn send_buffer(&mut self) -> bool {
        let Ok(permit) = self.chunks.reserve().await else {
            return false;
        };
        let lines = std::mem::take(&mut self.buffer);
        let escaped = match std::str::from_utf8(&lines).map(shown) {
            Ok(Cow::Owned(text)) => Some(text.into_bytes()),
            Ok(Cow::Borrowed(_)) | Err(_) => None,
        };
        permit.send(escaped.unwrap_or(lines));
        true
    }
}

impl Output for Printer {
    fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    fn has_room(&self) -> bool {
        self.buffer.len() < MAX_BUFFERED_BYTES
    }

    async fn write_some(&mut self) -> bool {
        if self.buffer.len() < self.min_chunk_bytes {
            self.chunks.closed().await;
            return false;
        }
        self.send_buffer().await
    }

    async fn finish(mut self) -> anyhow::Result<bool> {
        if !self.buffer.is_empty() {
            self.send_buffer().await;
        }
        drop(self.chunks);
        let thread = self.thread;
        let written = tokio::task::spawn_blocking(move || thread.join()).await?;
        let written =
            written.map_err(|_| anyhow::anyhow!("internal: the thread that prints panicked"))?;
        match written {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
            written => written.map(|()| true).context(TO_STDOUT),
        }
    }
}
