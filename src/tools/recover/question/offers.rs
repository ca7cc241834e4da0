//! Lists the commands from which the operator chooses where a backfill starts.
//!
//! A row's *time* is the value of its time column. The row is *backdated* if that is earlier than its insert.
//!
//! | offer | made if |
//! |---|---|
//! | `--since` a *safe time*, which includes all rows that may be unpublished | The rows have times |
//! | `--all` | Always |
//! | `--since` the time at which the unpublished rows begin, which can miss backdated ones | The rows have times, and this time is later than the safe one |
//! | `--since TIME`, for the operator to fill in | The rows have times, but that time is unknown |
//! | `--since` the LSN at which they begin, which includes old rows that were updated since | That LSN is known |
//! | `--accept-gap` | The rows have no times |

use jiff::Timestamp;

use crate::{
    base::{
        command_line::{CommandLine, walpost},
        error::{Exit, Stop},
        fix::{Fix, FixId},
    },
    core::wal::position::Lsn,
    os::terminal::quantity,
    postgres::{
        lock::Caller,
        outbox::{
            reader::Reader,
            unpublished::{extent, start_time},
        },
        slot::backfill::{BackfillStart, Wanted},
    },
    stop,
    tools::slot::Setup,
};

/// What is known of where the unpublished rows begin.
#[derive(Clone, Copy)]
pub(super) struct Clues {
    /// The oldest unpublished transaction began to write after this time. The application may give its rows earlier times.
    pub time: Option<Timestamp>,
    /// Each unpublished transaction committed after this LSN.
    pub lsn: Option<Lsn>,
}

/// A command that the operator can choose.
struct Offer {
    command: CommandLine,
    /// What it publishes, such as "3 rows".
    rows: String,
}

/// Builds the error that states the `cause`, and lists the offers.
pub(super) async fn question(
    setup: &Setup,
    cause: &str,
    readers: &[&Reader],
    clues: Clues,
) -> anyhow::Result<Stop> {
    let slot = &setup.names().slot;
    let stop = stop!(
        Exit::Usage,
        "cannot tell which rows slot {slot} has published. {cause}"
    );
    // Each offer's count reads the whole table, and a publisher would come here again and again.
    if setup.caller() == Caller::Publisher {
        let fix = Fix::steps(FixId::Recover).text("Run ").walpost("recover");
        return Ok(stop.with_fix(". ", fix.text(", which asks what to publish")));
    }
    let safe_time = find_safe_time(slot, readers, clues).await?;
    let mut offers = safe_offers(readers, safe_time).await?;
    offers.extend(other_offers(readers, clues, safe_time).await?);
    // The first offer is the safest, so only that one is marked as a command that a script may run.
    let first = offers.remove(0);
    let mut fix = Fix::steps(FixId::ChooseRows)
        .text("Choose what to publish: ")
        .command(first.command)
        .text(&format!(" for {}", first.rows));
    for Offer { command, rows } in offers {
        fix = fix.text(&format!(", or {} for {rows}", command.inline()));
    }
    Ok(stop.with_fix(". ", fix.text(". Nothing was changed")))
}

/// Returns the offers that leave no unpublished row out, with the better one first.
async fn safe_offers(
    readers: &[&Reader],
    safe_time: Option<Timestamp>,
) -> anyhow::Result<Vec<Offer>> {
    let all_rows = count(readers, BackfillStart::ALL).await?;
    let all = Offer {
        command: walpost("recover --all"),
        rows: match all_rows {
            1 => "the only row".to_owned(),
            _ => format!("all {all_rows} rows"),
        },
    };
    let Some(time) = safe_time else {
        return Ok(vec![all]);
    };
    let rows = count(readers, BackfillStart::time(time)).await?;
    // If `order_by` is a time, a backdated row sorts among the published ones, and even the safe time can miss it.
    let is_ordered_by_time =
        |reader: &&Reader| reader.table().time(&reader.order_by().name).is_ok();
    let unless = if readers.iter().any(is_ordered_by_time) {
        ", unless a new row has an earlier time than that"
    } else {
        ""
    };
    let since = Offer {
        command: walpost("recover").option("--since", time),
        rows: format!(
            "{} (all that may be unpublished{unless})",
            quantity(rows, "row")
        ),
    };
    // Clean-up removes only rows that are known to be published. `--all` proves that for the whole table, and `--since` does not.
    // So `--all` is better if both publish the same rows.
    Ok(if rows < all_rows {
        vec![since, all]
    } else {
        vec![all, since]
    })
}

/// Returns the offers that can leave rows out, or repeat old ones.
async fn other_offers(
    readers: &[&Reader],
    clues: Clues,
    safe_time: Option<Timestamp>,
) -> anyhow::Result<Vec<Offer>> {
    let mut offers = Vec::new();
    let have_times = readers.iter().all(|reader| has_times(reader));
    if have_times && clues.time.is_none() {
        offers.push(Offer {
            command: walpost("recover --since TIME"),
            rows: "the rows from that time on".into(),
        });
    }
    if have_times
        && clues.time != safe_time
        && let Some(time) = clues.time
    {
        let rows = count(readers, BackfillStart::time(time)).await?;
        offers.push(Offer {
            command: walpost("recover").option("--since", time),
            rows: format!(
                "{} (enough if no row's time is earlier than its insert; it suits an UPDATE of old rows)",
                quantity(rows, "row")
            ),
        });
    }
    if let Some(lsn) = clues.lsn {
        offers.push(Offer {
            command: walpost("recover").option("--since", lsn),
            rows: "the old rows from there on too".into(),
        });
    }
    if !have_times {
        offers.push(Offer {
            command: walpost("recover --accept-gap"),
            rows: "none".into(),
        });
    }
    Ok(offers)
}

/// `since_time` fails for a table without a time column, whichever time it is given.
fn has_times(reader: &Reader) -> bool {
    reader.table().since_time(Timestamp::UNIX_EPOCH).is_ok()
}

/// Returns a time from which a backfill includes every row that may be unpublished, even a backdated one.
/// `None`: the clues have no time, or a table has no such time.
async fn find_safe_time(
    slot: &str,
    readers: &[&Reader],
    clues: Clues,
) -> anyhow::Result<Option<Timestamp>> {
    let mut safe_time = clues.time;
    for reader in readers {
        let of_table = start_time::for_all_rows_of_slot(reader, slot).await?;
        safe_time = safe_time.zip(of_table).map(|(one, other)| one.min(other));
    }
    Ok(safe_time)
}

/// Counts the rows of all tables that a backfill from `start` would publish.
async fn count(readers: &[&Reader], start: BackfillStart) -> anyhow::Result<u64> {
    let mut rows = 0;
    for reader in readers {
        rows += extent::count(reader, Wanted::chosen(start)).await?;
    }
    Ok(rows)
}
