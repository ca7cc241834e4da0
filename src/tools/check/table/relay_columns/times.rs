//! Writes the current time as the relay has written it into a column, because its delete job reads that column.

use super::signs::is_set;
use crate::{
    core::record::column_types::Form,
    postgres::{
        admin::catalogue::Described,
        client::quote::{ident, literal},
        outbox::{reader::Reader, relay_values::median},
    },
    tools::check::{propose::plain, table::marks::is_utc, within},
};

/// Stands in the proposal where the rows do not show the unit of a number.
const SENT_TIME: &str = "SENT_TIME";

/// The units of a time since 1970, by how many of them a second has.
const UNITS: [u32; 4] = [1, 1000, 1_000_000, 1_000_000_000];

/// The years 2000 to 2100, in seconds since 1970.
const PLAUSIBLE: std::ops::Range<f64> = 946_684_800.0..4_102_444_800.0;

/// A zone fits if it puts the relay's usual delay below this many seconds. Zones differ by at least 15 minutes.
const LONGEST_DELAY: f64 = 600.0;

/// The current time as SQL.
pub struct Now {
    pub sql: String,
    /// What the user must verify.
    pub doubt: Option<String>,
}

/// What the relay's times are compared with.
pub struct Clock<'a> {
    /// `None`: the rows cannot be read.
    pub rows: Option<&'a Reader>,
    /// The database's time zone.
    pub zone: String,
    /// The column with the event's time.
    pub occurred_at: Option<&'a Described>,
}

impl Clock<'_> {
    pub async fn now_for(&self, column: &Described) -> Now {
        match column.form {
            Form::Time => confirmed("now()".into()),
            Form::LocalTime => self.local_time(column).await,
            _ => self.number(column).await,
        }
    }

    /// Rows only improve a proposal, so a failure to read them is not reported.
    async fn median(&self, number: &str, column: &Described) -> Option<f64> {
        within(median(self.rows?, number, &is_set(column)))
            .await
            .ok()?
    }

    async fn number(&self, column: &Described) -> Now {
        let name = ident(&column.name);
        let usual = self.median(&name, column).await.unwrap_or_default();
        let mut units = UNITS.into_iter();
        match units.find(|unit| PLAUSIBLE.contains(&(usual / f64::from(*unit)))) {
            Some(1) => confirmed("floor(extract(epoch FROM now()))".into()),
            Some(unit) => confirmed(format!("floor(extract(epoch FROM now()) * {unit})")),
            None => Now {
                sql: SENT_TIME.into(),
                doubt: Some(format!(
                    "The rows do not show the unit of {name}: replace {SENT_TIME} by the current time as the relay writes it."
                )),
            },
        }
    }

    /// `mark_sent` runs in UTC, so the zone is always written out.
    async fn local_time(&self, column: &Described) -> Now {
        let in_zone = |zone: &str| {
            let zone = if is_utc(zone) { "UTC" } else { zone };
            format!("now() AT TIME ZONE {}", literal(zone))
        };
        let fits = |delay: Option<f64>| delay.is_some_and(|delay| delay.abs() < LONGEST_DELAY);
        if plain(&column.name).ends_with("utc") || fits(self.delay(column, "UTC").await) {
            return confirmed(in_zone("UTC"));
        }
        let delay = self.delay(column, &self.zone).await;
        // An event's time without a zone and without a default may be in UTC too.
        let is_known = |it: &Described| it.form == Form::Time || it.has_default;
        let is_confirmed = fits(delay) && self.occurred_at.is_some_and(is_known);
        let doubt = format!(
            "Column {} has no time zone, and the rows do not show which one the relay uses: verify the one in `mark_sent`.",
            ident(&column.name)
        );
        Now {
            sql: in_zone(&self.zone),
            doubt: (!is_confirmed).then_some(doubt),
        }
    }

    /// Returns the usual seconds from an event to its time in `column`, if that has this zone.
    async fn delay(&self, column: &Described, zone: &str) -> Option<f64> {
        let occurred_at = self.occurred_at?;
        let name = ident(&occurred_at.name);
        let start = match occurred_at.form {
            Form::Time => name,
            Form::LocalTime => format!("{name}::timestamp AT TIME ZONE {}", literal(&self.zone)),
            _ => return None,
        };
        let end = format!(
            "{}::timestamp AT TIME ZONE {}",
            ident(&column.name),
            literal(zone)
        );
        let seconds = format!("extract(epoch FROM {end}) - extract(epoch FROM {start})");
        self.median(&seconds, column).await
    }
}

fn confirmed(sql: String) -> Now {
    Now { sql, doubt: None }
}
