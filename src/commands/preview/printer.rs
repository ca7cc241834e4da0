//! Lines to stdout, by a thread of its own: a pager that waits for its reader must not keep the
//! replication connection silent.

use std::{
    borrow::Cow,
    io::{self, Write as _},
    thread::JoinHandle,
};

use anyhow::Context as _;
use tokio::sync::mpsc;

use crate::os::terminal::shown;

/// Lines go out in pieces of about this size.
const PIECE: usize = 32 << 10;

/// Nothing more is read while so much waits.
const WAITING: usize = 1 << 20;

pub struct Printer {
    lines: Vec<u8>,
    /// Fewer bytes wait for more.
    least: usize,
    pieces: mpsc::Sender<Vec<u8>>,
    thread: JoinHandle<io::Result<()>>,
}

impl Printer {
    pub fn start() -> Printer {
        let (pieces, mut printed) = mpsc::channel::<Vec<u8>>(1);
        let thread = std::thread::spawn(move || {
            let mut out = io::stdout().lock();
            while let Some(piece) = printed.blocking_recv() {
                out.write_all(&piece)?;
                out.flush()?;
            }
            Ok(())
        });
        Printer {
            lines: Vec::new(),
            least: PIECE,
            pieces,
            thread,
        }
    }

    /// Prints each line at once.
    pub fn unbuffered() -> Printer {
        Printer {
            least: 1,
            ..Printer::start()
        }
    }

    /// Where the next line is written.
    pub fn line(&mut self) -> &mut Vec<u8> {
        &mut self.lines
    }

    pub fn has_room(&self) -> bool {
        self.lines.len() < WAITING
    }

    /// Hands on what there is, in pieces worth while; `false`: the output is closed. Cancel-safe.
    pub async fn print(&mut self) -> bool {
        if self.lines.len() < self.least {
            self.pieces.closed().await;
            return false;
        }
        self.hand_on().await
    }

    async fn hand_on(&mut self) -> bool {
        match self.pieces.reserve().await {
            Ok(place) => {
                let lines = std::mem::take(&mut self.lines);
                let changed = match std::str::from_utf8(&lines).map(shown) {
                    Ok(Cow::Owned(text)) => Some(text.into_bytes()),
                    Ok(Cow::Borrowed(_)) | Err(_) => None,
                };
                place.send(changed.unwrap_or(lines));
                true
            }
            Err(_) => false,
        }
    }

    /// Prints the rest. `false`: a reader that has seen enough (`| head`) left some of it.
    pub async fn end(mut self) -> anyhow::Result<bool> {
        if !self.lines.is_empty() {
            self.hand_on().await;
        }
        drop(self.pieces);
        let thread = self.thread;
        let written = tokio::task::spawn_blocking(move || thread.join()).await?;
        let written =
            written.map_err(|_| anyhow::anyhow!("internal: the thread that prints panicked"))?;
        match written {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
            written => written.map(|()| true).context("write to stdout"),
        }
    }
}
