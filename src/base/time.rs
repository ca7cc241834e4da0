//! Times and durations as people type them, for all commands, the HTTP API and the configuration.
//! The errors are our own, because those of the library name a parser's rule and not what to write.

use std::{fmt, time::Duration};

use jiff::{Span, SpanRelativeTo, Timestamp, civil::Time, fmt::temporal::Pieces, tz::Offset};

/// PostgreSQL writes years before the first one differently.
const FIRST: Timestamp = Timestamp::constant(-62_135_596_800, 0);

/// Parses a date with or without a time of day, or an age such as `2h`. Without an offset it is
/// UTC, whatever the machine's zone, so that a command and the HTTP API select the same rows.
pub fn parse_time(text: &str) -> Result<Timestamp, String> {
    let text = text.trim();
    let at = match (absolute(text), age(text)) {
        (Some(at), _) => Some(at),
        (None, Some(age)) => Timestamp::now().checked_sub(age).ok(),
        (None, None) => {
            return Err(format!(
                "`{text}` is not a time: write 2026-01-02, \"2026-01-02 03:04\", 2026-01-02T03:04:05+01:00, or an age such as 2h. \
                 The zone is UTC unless an offset such as +01 follows; other names of zones are not supported"
            ));
        }
    };
    at.filter(|at| *at >= FIRST)
        .ok_or_else(|| format!("`{text}` is too long ago"))
}

fn absolute(text: &str) -> Option<Timestamp> {
    if let Ok(at) = text.parse() {
        return Some(at);
    }
    let text = text.to_ascii_uppercase();
    let before_utc = text.strip_suffix("UTC").or(text.strip_suffix("GMT"));
    let words: Vec<_> = before_utc.unwrap_or(&text).split_whitespace().collect();
    let iso = match words[..] {
        [whole] => whole.to_owned(),
        [date, time] if time.find(':') == Some(1) => format!("{date}T0{time}"),
        [date, time] => format!("{date}T{time}"),
        [date, time, offset] if offset.starts_with(['+', '-', 'Z']) => {
            format!("{date}T{time}{offset}")
        }
        _ => return None,
    };
    let pieces = Pieces::parse(&iso).ok()?;
    let offset = pieces.to_numeric_offset().unwrap_or(Offset::UTC);
    let contradicts = before_utc.is_some() && offset != Offset::UTC;
    if contradicts || pieces.time_zone_annotation().is_some() {
        return None;
    }
    let time = pieces.time().unwrap_or(Time::midnight());
    offset.to_timestamp(pieces.date().to_datetime(time)).ok()
}

fn age(text: &str) -> Option<Duration> {
    if text.eq_ignore_ascii_case("now") {
        return Some(Duration::ZERO);
    }
    // As a duration, the time of day `18:00:00` would mean 18 hours ago.
    if text.contains(':') && !text.contains(char::is_alphabetic) {
        return None;
    }
    parse_duration(text.strip_suffix(" ago").unwrap_or(text)).ok()
}

/// Formats a time with its zone, in a form that `parse_time` reads.
pub fn in_utc(at: Timestamp) -> String {
    format!("{} UTC", at.to_string().replace('T', " ").replace('Z', ""))
}

/// The times from `start` on and before `end`. Commands print it, so that a wrong zone is noticed.
#[derive(Clone, Copy, Debug)]
pub struct TimeRange {
    start: Option<Timestamp>,
    end: Option<Timestamp>,
}

impl TimeRange {
    /// Returns `None` without any bound, and an error if the bounds are swapped.
    pub fn new(start: Option<Timestamp>, end: Option<Timestamp>) -> Result<Option<Self>, String> {
        match (start, end) {
            (None, None) => Ok(None),
            (Some(start), Some(end)) if start > end => Err(format!(
                "the time range starts at {}, after its end at {}: swap the two times",
                in_utc(start),
                in_utc(end)
            )),
            _ => Ok(Some(TimeRange { start, end })),
        }
    }
}

impl fmt::Display for TimeRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = |at: Timestamp| in_utc(Timestamp::from_second(at.as_second()).unwrap_or(at));
        let start = self.start.map(|at| format!("at or after {}", whole(at)));
        let end = self.end.map(|at| format!("before {}", whole(at)));
        let bounds: Vec<_> = start.into_iter().chain(end).collect();
        write!(f, "time range: {}", bounds.join(" and "))?;
        if self.start == self.end {
            f.write_str(", which is empty: for a whole day, end with the next day's date")?;
        }
        Ok(())
    }
}

/// `"10s"`, `"1m 30s"`, `"7d"`; days have 24 hours, months and years have no fixed length.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const EXAMPLE: &str = "write a duration with its unit, such as \"10s\", \"500ms\" or \"5m\"";
    if text.trim().parse::<f64>().is_ok() {
        return Err(format!("`{}` has no unit; {EXAMPLE}", text.trim()));
    }
    // Units have any letter case, but `6M` may mean months as well as minutes.
    let is_ambiguous = text.split(|c: char| !c.is_alphabetic()).any(|u| u == "M");
    let span = match text.trim().parse::<Span>() {
        Err(_) if !is_ambiguous => text.trim().to_ascii_lowercase().parse(),
        span => span,
    };
    let span = span.map_err(|_| format!("`{text}` is not a duration; {EXAMPLE}"))?;
    if span.get_years() != 0 || span.get_months() != 0 {
        return Err(format!(
            "`{text}`: months and years have no fixed length; write days, such as \"30d\""
        ));
    }
    let signed = span
        .to_duration(SpanRelativeTo::days_are_24_hours())
        .map_err(|_| format!("`{text}` is too long"))?;
    Duration::try_from(signed).map_err(|_| format!("`{text}` is negative"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_keeps_its_time_of_day_and_its_offset() {
        for (text, utc) in [
            ("2026-12-26", "00:00:00"),
            ("20261226", "00:00:00"),
            ("2026-12-26 UTC", "00:00:00"),
            ("2026-12-26 18:00", "18:00:00"),
            ("2026-12-26 9:05", "09:05:00"),
            (" 2026-12-26  18:00\r", "18:00:00"),
            ("2026-12-26T18:31:00", "18:31:00"),
            ("2026-12-26t18:31:00z", "18:31:00"),
            ("2026-12-26 18:30:00 UTC", "18:30:00"),
            ("2026-12-26T18:30 gmt", "18:30:00"),
            ("2026-12-26 18:30:00.123456+01", "17:30:00.123456"),
            ("2026-12-26 18:30:00+05:30", "13:00:00"),
            ("2026-12-26 18:30:00 -0100", "19:30:00"),
            ("2026-12-26 18:30:00 +0000 UTC", "18:30:00"),
            ("2026-12-26T18:30:00+01:00[Europe/Berlin]", "17:30:00"),
        ] {
            let at = parse_time(text).expect(text);
            assert_eq!(in_utc(at), format!("2026-12-26 {utc} UTC"), "{text}");
            assert_eq!(parse_time(&in_utc(at)), Ok(at));
        }
    }

    #[test]
    fn an_age_counts_back_from_now() {
        for (text, minutes) in [("2h", 120), ("2 hours ago", 120), ("PT5M", 5), ("now", 0)] {
            let at = parse_time(text).expect(text);
            assert_eq!(Timestamp::now().duration_since(at).as_mins(), minutes);
        }
    }

    #[test]
    fn a_time_is_refused_rather_than_read_in_part() {
        for text in [
            "",
            "5",
            "yesterday",
            "18:00",
            "18:00:00",
            "2026-12-26 18:00 CET",
            "2026-12-26 6:00 PM",
            "2026-12-26 18:00+01 UTC",
            "2026-12-26T18:00[Europe/Berlin]",
            "2026-12-26T18:00:00 01:00",
            "2026-12-26 18:00 30",
            "2026-12-26 25:00",
            "01/02/2026",
            "9999999d",
            "800000d",
            "-000001-01-01",
        ] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_range_is_printed_with_its_zone_and_must_not_be_swapped() {
        let at = |text| parse_time(text).ok();
        let (early, late) = (at("2026-12-26 18:00+01"), at("2026-12-27"));
        let shown = |start, end| TimeRange::new(start, end).unwrap().unwrap().to_string();
        assert_eq!(
            shown(early, late),
            "time range: at or after 2026-12-26 17:00:00 UTC and before 2026-12-27 00:00:00 UTC"
        );
        assert_eq!(
            shown(None, late),
            "time range: before 2026-12-27 00:00:00 UTC"
        );
        assert!(TimeRange::new(None, None).unwrap().is_none());
        assert!(TimeRange::new(late, early).is_err());
    }

    #[test]
    fn durations_need_a_unit_of_fixed_length() {
        for (text, seconds) in [
            ("10s", 10.0),
            ("500ms", 0.5),
            ("1m 30s", 90.0),
            ("14d", 1_209_600.0),
            ("1w", 604_800.0),
            ("0s", 0.0),
            ("1.5h", 5400.0),
            ("2H", 7200.0),
            ("5 Minutes", 300.0),
        ] {
            assert_eq!(
                parse_duration(text).map(|d| d.as_secs_f64()),
                Ok(seconds),
                "{text}"
            );
        }
        let example = "write a duration with its unit, such as \"10s\", \"500ms\" or \"5m\"";
        for (text, error) in [
            ("10", format!("`10` has no unit; {example}")),
            ("6M", format!("`6M` is not a duration; {example}")),
            ("soon", format!("`soon` is not a duration; {example}")),
            ("", format!("`` is not a duration; {example}")),
            (
                "1mo",
                "`1mo`: months and years have no fixed length; write days, such as \"30d\"".into(),
            ),
            ("-5s", "`-5s` is negative".into()),
        ] {
            assert_eq!(parse_duration(text), Err(error), "{text}");
        }
    }
}
