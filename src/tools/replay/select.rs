//! Turns the options of a replay into a selection of rows, and refuses those that cannot be met.

use tracing::warn;

use super::{Options, ReplayContext, incomplete::command_line, rights};
use crate::{
    base::error::{Exit, Stop},
    config::{Config, Outbox},
    postgres::{
        client::{error::explain, quote::table},
        outbox::{
            doubtful::{self, Doubtful},
            order_by,
            read::ReadError,
            reader::Reader,
            search::LateRows,
            selection::Selection,
            unpublished::missing_numbers::{self, MissingNumbers},
        },
        slot::{condition::is_refusal, doubts::Answer, facts::Names},
    },
    stop,
};

pub struct SelectedRows {
    pub selection: Selection,
    /// The number of rows, including those that the filter will leave out.
    pub total: u64,
    pub facts: SelectionFacts,
}

/// What the report says about the selection.
pub struct SelectionFacts {
    /// The table's quoted name.
    pub table: String,
    pub has_key: bool,
    pub has_condition: bool,
    /// The numbers within the range that have no row, or why they cannot be counted.
    pub numbers: Result<MissingNumbers, String>,
    /// The columns that the range is made of, in words.
    pub range_columns: String,
    /// The rows that no range selects, because one of those columns is NULL.
    pub null_rows: u64,
    /// The rows that were left out because they may never have been events.
    pub doubtful_rows: u64,
}

/// Finds and counts the rows that the options select.
pub async fn select_rows(
    reader: Reader,
    context: &ReplayContext<'_>,
) -> anyhow::Result<SelectedRows> {
    let ReplayContext {
        config,
        outbox,
        options,
        ..
    } = *context;
    let reader = reader.giving_up(true);
    for warning in order_by::warnings(&reader).await? {
        warn!("{warning}");
    }
    let mut selection = Selection::all(reader);
    let has_key = options.key.is_some();
    let has_condition = options.condition.is_some();
    if let Some(key) = &options.key {
        restrict_to_key(&mut selection, key)?;
    }
    if let Some(condition) = &options.condition {
        restrict_to_condition(&mut selection, condition).await?;
    }
    if let Some(shard) = config.postgres.shard.filter(|_| has_condition && !has_key) {
        warn!(
            "only the rows of shard {shard} are selected: repeat the command with each other --shard"
        );
    }
    let columns = restrict_to_range(&mut selection, outbox, options).await?;
    selection.only_present().await?;
    let found = selection.search(&columns, LateRows::Included).await?;
    if has_key && found.rows == 0 {
        check_shard(&selection, config).await?;
    }
    let Options {
        from_seq, to_seq, ..
    } = *options;
    if let Some((from, to)) = from_seq.zip(to_seq).filter(|(from, to)| from > to) {
        warn!(
            "no row is selected, because --from-seq {from} is above --to-seq {to}: swap the two numbers"
        );
    }
    let numbers = if has_key {
        Err("a gap in the numbers does not tell its key".to_owned())
    } else if has_condition {
        Err("a gap in the numbers does not tell whether its row met the condition".to_owned())
    } else {
        missing_numbers::between(selection.reader(), &found, from_seq, to_seq).await?
    };
    let doubtful_rows = leave_out_doubtful_rows(&mut selection, context).await?;
    Ok(SelectedRows {
        selection,
        total: found.rows.saturating_sub(doubtful_rows),
        facts: SelectionFacts {
            table: table(&outbox.table),
            has_key,
            has_condition,
            numbers,
            range_columns: columns.join(" or "),
            null_rows: found.nulls,
            doubtful_rows,
        },
    })
}

/// Leaves out the rows that may never have been events, unless the operator wants them, and returns their number. Fails with the
/// question if there are some, and the operator has not answered.
async fn leave_out_doubtful_rows(
    selection: &mut Selection,
    context: &ReplayContext<'_>,
) -> anyhow::Result<u64> {
    let answer = context.options.answer;
    if answer == Some(Answer::Send) {
        return Ok(0);
    }
    let condition = doubtful::old_rows(selection.reader(), context.slot).await?;
    let old_rows = selection.count_where(condition.clone()).await?;
    if old_rows > 0 && answer.is_none() {
        rights::check_topics_of_rows(context, selection).await?;
        let found = Doubtful {
            table: selection.reader().table().quoted(),
            old_rows,
            quiet_transactions: 0,
        };
        let offer = Answer::offer(&command_line(context.outbox, context.options));
        let fix = format!("{offer}. Nothing was published");
        return Err(stop!(Exit::Usage, "table {found}")
            .with_fix(". ", &fix)
            .into());
    }
    // This also covers an unsent row from before the slot that is cancelled during the replay.
    selection.leave_out(condition);
    Ok(old_rows)
}

/// Returns the index of the `[[outbox]]` to replay.
pub fn find_outbox(config: &Config, names: &Names, options: &Options) -> Result<usize, Stop> {
    let Some(wanted) = &options.table else {
        return match config.outbox.len() {
            1 => Ok(0),
            _ => Err(stop!(
                Exit::Usage,
                "name the table with --table: {}",
                names.listed()
            )),
        };
    };
    let index = config
        .outbox
        .iter()
        .position(|outbox| outbox.table == *wanted);
    index.ok_or_else(|| {
        stop!(
            Exit::Usage,
            "table {} is not an outbox table of this configuration, which has {}",
            table(wanted),
            names.listed()
        )
    })
}

/// Keeps the rows of one key. Refuses a table without keys.
fn restrict_to_key(selection: &mut Selection, key: &str) -> anyhow::Result<()> {
    let name = selection.reader().table().quoted();
    if !selection.only_key(key) {
        let fix = "select them by --from, --from-seq or --where";
        return Err(stop!(Exit::Usage, "the records of {name} have no key: {fix}").into());
    }
    Ok(())
}

/// Keeps the rows that meet the operator's condition. Refuses one that the server does not accept.
async fn restrict_to_condition(selection: &mut Selection, condition: &str) -> anyhow::Result<()> {
    let name = selection.reader().table().quoted();
    match selection.only_where(condition).await {
        Err(ReadError::Sql(error)) if is_refusal(&error) => Err(stop!(
            Exit::Usage,
            "PostgreSQL refuses the condition ({condition}) on table {name}: {}. Write a condition on its columns, and name \
             other tables and your own functions with their schema",
            format!("{:#}", explain(error)).trim_end_matches('.')
        )
        .into()),
        result => Ok(result?),
    }
}

/// Refuses a key of another shard, because a replay of no rows would look like success.
async fn check_shard(selection: &Selection, config: &Config) -> anyhow::Result<()> {
    let name = selection.reader().table().quoted();
    if let Some(shard) = config.postgres.shard
        && selection.is_key_excluded().await?
    {
        return Err(stop!(
            Exit::Usage,
            "{name} has rows of this key, but shard {shard} publishes none of them: give another --shard"
        )
        .into());
    }
    Ok(())
}

/// Keeps the rows within the range of times or numbers.
/// Returns the columns in which a NULL leaves a row out of any range.
async fn restrict_to_range<'a>(
    selection: &mut Selection,
    outbox: &'a Outbox,
    options: &Options,
) -> anyhow::Result<Vec<&'a str>> {
    let name = table(&outbox.table);
    let timestamp = Some(outbox.timestamp_column.as_str()).filter(|column| !column.is_empty());
    let column = outbox.columns.occurred_at.as_deref().or(timestamp);
    if options.from.is_none() && options.to.is_none() {
        let has_range = options.from_seq.or(options.to_seq).is_some();
        if has_range && let Some(other) = missing_numbers::other_type(selection.reader()).await? {
            let flags = column.map_or("--where", |_| "--from and --to");
            return Err(stop!(
                Exit::Usage,
                "column {} of {name} has type {other}, which is not a number: use {flags}",
                outbox.order_by
            )
            .into());
        }
        selection.only_numbers(options.from_seq, options.to_seq);
        return Ok(vec![&outbox.order_by]);
    }
    let limited = match column {
        None => Err("no column has role occurred_at".to_owned()),
        Some(column) => selection
            .only_times(column, options.from, options.to)
            .map(|()| column),
    };
    let column = match limited {
        Ok(column) => column,
        Err(why) => {
            let other_type = missing_numbers::other_type(selection.reader()).await?;
            let flags = other_type.map_or("--from-seq and --to-seq", |_| "--where");
            return Err(stop!(
                Exit::Usage,
                "rows of {name} cannot be selected by time, {why}: use {flags}"
            )
            .into());
        }
    };
    let mut columns = vec![column, &outbox.order_by];
    columns.dedup();
    Ok(columns)
}
