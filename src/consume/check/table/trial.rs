//! Lets the server read the sampled events' values as the table's columns would, and shows one resulting row.
//! No statement names the table, so nothing is written, no trigger fires, and no sequence advances.

use std::fmt::Write as _;

use futures_util::future::join_all;
use tokio_postgres::{Client, Error, error::Severity};

use crate::{
    consume::{
        consumer::{TableMode, TableTarget},
        core::ConsumerRecord,
        event::row::{Rows, refusal},
        store::{
            statement::{ColumnValues, parameter},
            table::{column::Column, layout::TableLayout},
        },
    },
    core::dead_letter::messages::Fault,
    os::terminal::shown,
    postgres::client::error::explain,
};

/// The SQLSTATE of a NULL in a column that takes none.
pub const NULL_VALUE: &str = "23502";

/// A value in the shown row is cut at this width of its line, but keeps at least so many characters.
const LINE_WIDTH: usize = 80;
const LEAST_CHARS: usize = 22;

/// Each column's value as the server prints it.
type Printed = Vec<Option<String>>;

pub struct Trial<'a> {
    pub client: &'a Client,
    pub target: &'a TableTarget,
    pub layout: &'a TableLayout,
}

impl Trial<'_> {
    /// Returns for each record why it would become a dead letter, if it would.
    pub async fn find_faults(
        &self,
        records: &[&ConsumerRecord],
    ) -> anyhow::Result<Vec<Option<Fault>>> {
        let mut faults = Vec::from_iter(records.iter().map(|it| self.read(it).err()));
        let is_row = |(record, fault): &(&&ConsumerRecord, &mut Option<Fault>)| {
            fault.is_none() && !self.deletes(record)
        };
        let (records, mut of_rows): (Vec<&ConsumerRecord>, Vec<_>) = records
            .iter()
            .zip(&mut faults)
            .filter(is_row)
            .map(|(record, fault)| (*record, fault))
            .unzip();
        let rows = self.read_all(&records)?;
        let columns = self.layout.columns().iter().enumerate();
        let results = join_all(
            columns
                .clone()
                .map(|(at, column)| self.cast(column, &rows, at)),
        )
        .await;
        for ((at, column), result) in columns.zip(results) {
            if column.is_not_null {
                for (_, fault) in rows
                    .column(at)
                    .zip(&mut of_rows)
                    .filter(|it| it.0.is_none())
                {
                    let text = format!(
                        "column {}: it is NOT NULL, and the event has no value for it",
                        column.name
                    );
                    fault.get_or_insert(Fault::event(NULL_VALUE, text));
                }
            }
            if result.is_ok() {
                continue;
            }
            // The error does not name the record.
            let try_one = async |record: &&ConsumerRecord| {
                let row = self.target.reader.read(&[record], &[(at, column.kind)]);
                self.cast(column, &row.ok()?, 0).await.err()
            };
            for (error, fault) in join_all(records.iter().map(try_one))
                .await
                .into_iter()
                .zip(&mut of_rows)
            {
                if let Some(error) = error {
                    fault.get_or_insert(fault_of(column, error)?);
                }
            }
        }
        Ok(faults)
    }

    /// Describes the row that this record becomes. The text has the event's values.
    pub async fn show(&self, consumer: &str, record: &ConsumerRecord) -> anyhow::Result<String> {
        let row = self.read_all(&[record])?;
        let columns = self.layout.columns().iter().enumerate();
        let values = join_all(columns.map(|(at, column)| self.cast(column, &row, at))).await;
        let sources = Vec::from_iter(
            self.target
                .columns
                .iter()
                .map(|(name, it)| (name, it.to_string())),
        );
        let widest = |lengths: &mut dyn Iterator<Item = &String>| {
            lengths
                .map(|it| it.chars().count())
                .max()
                .unwrap_or_default()
        };
        let name_width = widest(&mut sources.iter().map(|it| it.0));
        let source_width = widest(&mut sources.iter().map(|it| &it.1));
        let room = LINE_WIDTH
            .saturating_sub(name_width + source_width + 7)
            .max(LEAST_CHARS);
        let (partition, offset, table) = (record.partition, record.offset, &self.target.name);
        let mut text =
            format!("Consumer {consumer}: record {partition}/{offset} as a row of {table}\n");
        for (at, ((name, source), value)) in sources.iter().zip(values).enumerate() {
            let value = match value.map_err(explain)?.pop().flatten() {
                None if row.missing().contains(&(0, at)) => "NULL (missing)".into(),
                None => "NULL".into(),
                Some(value) => match value.char_indices().nth(room) {
                    Some((end, _)) => format!("{}…", &value[..end]),
                    None => value,
                },
            };
            let line = format!("{name:name_width$}  {source:source_width$}  {value}");
            writeln!(text, "  {}", shown(&line).replace('\n', " "))?;
        }
        Ok(text)
    }

    pub fn deletes(&self, record: &ConsumerRecord) -> bool {
        self.target.mode == TableMode::State && record.is_tombstone()
    }

    /// Fails as the handler does before it sends a statement.
    fn read(&self, record: &ConsumerRecord) -> Result<(), Fault> {
        if let Some(fault) = &record.fault {
            return Err(fault.clone());
        }
        if let Some(key) = record
            .key
            .as_deref()
            .filter(|_| self.target.mode == TableMode::State)
        {
            let identity = self.layout.key_kind().identity(key);
            identity.map_err(|why| refusal(self.layout.unique_name(), why))?;
        }
        if !self.deletes(record) {
            self.target
                .reader
                .read_rows(&[record], &self.layout.all_columns())?;
        }
        Ok(())
    }

    fn read_all(&self, records: &[&ConsumerRecord]) -> anyhow::Result<Rows> {
        let rows = self.target.reader.read(records, &self.layout.all_columns());
        rows.map_err(|fault| anyhow::anyhow!(fault.summary))
    }

    async fn cast(&self, column: &Column, rows: &Rows, at: usize) -> Result<Printed, Error> {
        let values = ColumnValues(rows, at);
        let text = column.trial_statement();
        let rows = self
            .client
            .query_typed(&text, &[parameter(&values)])
            .await?;
        rows.iter().map(|row| row.try_get("value")).collect()
    }
}

/// Fails for an error that says nothing about the value. The server's message quotes that, so only its code is kept.
fn fault_of(column: &Column, error: Error) -> anyhow::Result<Fault> {
    let code = error
        .as_db_error()
        .filter(|it| it.parsed_severity() == Some(Severity::Error));
    let code = code.map(|it| it.code().code().to_owned());
    // A type's input function can use any other class, as `regclass` and `tsquery` do.
    let of_server = ["08", "25", "40", "53", "57", "58"];
    let is_of_value = |code: &String| !of_server.iter().any(|class| code.starts_with(class));
    let Some(code) = code.filter(is_of_value) else {
        return Err(explain(error));
    };
    let what = match code.as_str() {
        "22001" | "22026" => "the value has the wrong length for",
        "22003" | "22008" => "the value is out of the range of",
        "23502" | "23514" => "the value breaks a constraint of domain",
        _ => "the value is no",
    };
    let text = format!(
        "column {}: {what} {} ({code})",
        column.name, column.declared
    );
    Ok(Fault::event(&code, text))
}
