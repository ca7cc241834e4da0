//! Lines of COPY's text format as the tuples of Inserts. A line is converted while it arrives, so it is never held
//! beside its tuple.
//! <https://www.postgresql.org/docs/current/sql-copy.html>

use std::pin::Pin;

use anyhow::ensure;
use futures_util::{StreamExt as _, stream::Fuse};
use tokio_postgres::{Client, CopyOutStream, Error};

use crate::{os::memory, postgres::client::copy_chunks::announced};

/// Of a value: its tag, and room for its length.
const HEAD: [u8; 5] = *b"t\0\0\0\0";

/// The server's limit for a SELECT.
const MOST_COLUMNS: usize = 1664;

/// Rows of a query, as they arrive. The library's stream fails if it is polled again after its end, so it is fused.
pub struct Rows(Pin<Box<Fuse<CopyOutStream>>>);

impl Rows {
    pub async fn of(client: &Client, select: &str) -> Result<Rows, Error> {
        let text = format!("COPY ({select}) TO STDOUT");
        Ok(Rows(Box::pin(client.copy_out(&text).await?.fuse())))
    }

    /// The next row's tuple; `None` behind the last one. Errors of the client library stay as they are. Not cancel-safe.
    pub async fn next(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(first) = self.0.next().await.transpose()? else {
            return Ok(None);
        };
        let Some(length) = announced(&first) else {
            let tabs = first.iter().filter(|byte| **byte == b'\t').count();
            let mut line = Line::new(Vec::with_capacity(room(first.len(), tabs + 1)), first.len());
            ensure!(line.take(&first)?, "a line of COPY has no end");
            return Ok(Some(line.tuple));
        };
        let mut line = Line::new(memory::for_row(room(length, MOST_COLUMNS))?, length);
        while let Some(piece) = self.0.next().await.transpose()? {
            if line.take(&piece)? {
                return Ok(Some(line.tuple));
            }
            tokio::task::coop::consume_budget().await;
        }
        anyhow::bail!("a line of COPY has no end")
    }
}

/// In bytes: the tuple of a line of this length is no longer.
fn room(length: usize, columns: usize) -> usize {
    2 + HEAD.len() * columns + length
}

/// A line that is being converted.
struct Line {
    tuple: Vec<u8>,
    /// Bytes that may still come. The server can forge an announcement, and the tuple must not outgrow its buffer.
    left: usize,
    values: usize,
    /// Where the current value begins in the tuple.
    at: usize,
    after_backslash: bool,
}

impl Line {
    fn new(mut tuple: Vec<u8>, length: usize) -> Line {
        tuple.extend([0, 0]);
        tuple.extend(HEAD);
        Line {
            tuple,
            left: length,
            values: 0,
            at: 2,
            after_backslash: false,
        }
    }

    /// `true`: the line ends with this piece.
    fn take(&mut self, mut piece: &[u8]) -> anyhow::Result<bool> {
        ensure!(
            piece.len() <= self.left,
            "a line of COPY is longer than announced"
        );
        self.left -= piece.len();
        while let Some((&byte, mut rest)) = piece.split_first() {
            match byte {
                _ if std::mem::take(&mut self.after_backslash) => self.escaped(byte),
                b'\\' => self.after_backslash = true,
                b'\t' => {
                    self.end_value()?;
                    ensure!(
                        self.values < MOST_COLUMNS,
                        "a line of COPY has too many values"
                    );
                    self.at = self.tuple.len();
                    self.tuple.extend(HEAD);
                }
                b'\n' => {
                    ensure!(rest.is_empty(), "a message of COPY has more than one line");
                    self.end_value()?;
                    self.tuple[..2].copy_from_slice(&u16::try_from(self.values)?.to_be_bytes());
                    return Ok(true);
                }
                _ => {
                    let end = piece
                        .iter()
                        .position(|b| matches!(b, b'\\' | b'\t' | b'\n'));
                    let plain;
                    (plain, rest) = piece.split_at(end.unwrap_or(piece.len()));
                    self.tuple.extend_from_slice(plain);
                }
            }
            piece = rest;
        }
        Ok(false)
    }

    fn escaped(&mut self, byte: u8) {
        let byte = match byte {
            b'N' => return self.tuple[self.at] = b'n',
            b'b' => 8,
            b't' => b'\t',
            b'n' => b'\n',
            b'v' => 11,
            b'f' => 12,
            b'r' => b'\r',
            other => other,
        };
        self.tuple.push(byte);
    }

    fn end_value(&mut self) -> anyhow::Result<()> {
        self.values += 1;
        let text = self.at + HEAD.len();
        let length = u32::try_from(self.tuple.len() - text)?;
        self.tuple[self.at + 1..text].copy_from_slice(&length.to_be_bytes());
        if self.tuple[self.at] == b'n' {
            ensure!(length == 0, "a value of COPY has \\N in its text");
            self.tuple.truncate(self.at + 1);
        }
        Ok(())
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::core::wal::pgoutput::{Tuple, Value};

    pub fn tuple(text: &[u8]) -> Vec<u8> {
        let mut line = Line::new(Vec::new(), text.len());
        assert!(line.take(text).unwrap());
        line.tuple
    }

    #[test]
    fn a_line_becomes_a_tuple_wherever_it_is_cut() {
        let text = b"a\t\\N\t\t\\\\x00\\t\\n\\r\\b\\f\\v\\\\N\n";
        let expected = [
            Value::Text(b"a"),
            Value::Null,
            Value::Text(b""),
            Value::Text(b"\\x00\t\n\r\x08\x0c\x0b\\N"),
        ];
        for cut in 0..text.len() {
            let mut line = Line::new(Vec::new(), text.len());
            assert!(!line.take(&text[..cut]).unwrap());
            assert!(line.take(&text[cut..]).unwrap());
            let values: Vec<_> = Tuple::from_bytes(&line.tuple).values().collect();
            assert_eq!(values, expected);
        }
        for wrong in [&b"a\nb\n"[..], b"a\\N\n"] {
            assert!(Line::new(Vec::new(), wrong.len()).take(wrong).is_err());
        }
    }

    #[test]
    fn a_line_without_an_end_does_not_outgrow_its_buffer() {
        const LENGTH: usize = 100_000;
        for byte in *b"x\t" {
            let mut line = Line::new(Vec::new(), LENGTH);
            assert!((0..200).any(|_| line.take(&[byte; 1000]).is_err()));
            assert!(line.tuple.len() <= room(LENGTH, MOST_COLUMNS));
        }
    }
}
