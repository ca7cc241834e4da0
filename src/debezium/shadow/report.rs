//! What `shadow` found: counts, examples, the file of `--out`, and the line that shows its progress.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufWriter, IsTerminal as _, Write as _},
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use indicatif::ProgressBar;
use serde::Serialize;
use tracing::{info, warn};

use super::{
    Ignored, ShadowOptions,
    compare::{Class, Difference},
};
use crate::{
    base::error::Exit, core::wal::position::Position, debezium::shadow::topics::Found,
    os::terminal::quantity, stop,
};

/// Between two lines about the progress, where there is no terminal.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// The classes that are counted under `differences`, each with what it means.
const CLASSES: [(Class, &str); 8] = [
    (Class::Missing, "missing: only one side has a record"),
    (Class::Topic, "with another topic"),
    (Class::Partition, "with the same key in another partition"),
    (Class::Key, "with another key"),
    (Class::Value, "with another value"),
    (Class::Headers, "with other headers"),
    (Class::Timestamp, "with another timestamp"),
    (Class::Order, "out of order"),
];

/// What `--json` prints.
#[derive(Serialize)]
pub struct Summary {
    slot: String,
    /// How long events were taken.
    for_seconds: f64,
    /// Those that were judged.
    events: u64,
    same: u64,
    /// An event can be counted in several.
    differences: BTreeMap<Class, u64>,
    /// Events whose values are the same JSON in other bytes.
    json_equal: u64,
    /// Records without an event.
    extra: u64,
    examples: Vec<Example>,
    #[serde(skip)]
    accepts_json_equal: bool,
    /// A signal ended the comparison.
    #[serde(skip)]
    pub is_interrupted: bool,
}

#[derive(Clone, Serialize)]
struct Example {
    #[serde(flatten)]
    difference: Difference,
    position: String,
    event_id: Option<String>,
    /// Where the connector's record is; `null` without one.
    record: Option<Place>,
}

#[derive(Clone, Serialize)]
struct Place {
    topic: String,
    partition: Option<i32>,
    offset: i64,
}

pub struct Report {
    summary: Summary,
    /// The first ones of each class.
    examples: BTreeMap<Class, Vec<Example>>,
    max_examples: usize,
    file: Option<(PathBuf, BufWriter<File>)>,
    started: Instant,
    took: Option<Duration>,
    line: Option<ProgressBar>,
    reported_at: Instant,
}

impl Report {
    pub fn new(slot: &str, options: &ShadowOptions) -> anyhow::Result<Report> {
        let create = |path: &PathBuf| match File::create(path) {
            Ok(file) => Ok((path.clone(), BufWriter::new(file))),
            Err(error) => Err(stop!(
                Exit::Usage,
                "--out: cannot create {}: {error}",
                path.display()
            )),
        };
        Ok(Report {
            summary: Summary {
                slot: slot.to_owned(),
                for_seconds: 0.0,
                events: 0,
                same: 0,
                differences: CLASSES.iter().map(|(class, _)| (*class, 0)).collect(),
                json_equal: 0,
                extra: 0,
                examples: Vec::new(),
                accepts_json_equal: options.ignore.contains(&Ignored::ValueBytes),
                is_interrupted: false,
            },
            examples: BTreeMap::new(),
            max_examples: options.examples.into(),
            file: options.out.as_ref().map(create).transpose()?,
            started: Instant::now(),
            took: None,
            line: io::stderr().is_terminal().then(ProgressBar::new_spinner),
            reported_at: Instant::now(),
        })
    }

    /// Counts an event that was judged.
    pub fn add(
        &mut self,
        position: Position,
        event_id: Option<String>,
        found: Option<&Found>,
        differences: Vec<Difference>,
    ) -> anyhow::Result<()> {
        let mut is_same = true;
        for difference in differences {
            let class = difference.class;
            match self.summary.differences.get_mut(&class) {
                Some(count) => *count += 1,
                None => self.summary.json_equal += 1,
            }
            if class == Class::JsonEqual && self.summary.accepts_json_equal {
                continue;
            }
            is_same = false;
            let example = Example {
                difference,
                position: position.to_string(),
                event_id: event_id.clone(),
                record: found.map(|found| Place {
                    topic: found.record.topic.clone(),
                    partition: found.record.partition,
                    offset: found.offset,
                }),
            };
            if let Some((path, file)) = &mut self.file {
                let written = writeln!(file, "{}", serde_json::to_string(&example)?);
                written.with_context(|| format!("write {}", path.display()))?;
            }
            let of_class = self.examples.entry(class).or_default();
            if of_class.len() < self.max_examples {
                of_class.push(example);
            }
        }
        self.summary.events += 1;
        self.summary.same += u64::from(is_same);
        Ok(())
    }

    pub fn extra(&mut self) {
        self.summary.extra += 1;
    }

    /// No more events are taken.
    pub fn took(&mut self, time: Duration) {
        self.took = Some(time);
    }

    pub fn progress(&mut self, waiting: usize) {
        let (events, different) = (self.summary.events, self.summary.different());
        let text = format!("{events} compared, {different} different, {waiting} waiting");
        match &self.line {
            Some(line) => line.set_message(text),
            None if self.reported_at.elapsed() >= REPORT_EVERY => {
                self.reported_at = Instant::now();
                info!("events: {text}");
            }
            None => {}
        }
    }

    pub fn end(mut self, is_interrupted: bool) -> anyhow::Result<Summary> {
        self.summary.is_interrupted = is_interrupted;
        if let Some(line) = &self.line {
            line.finish_and_clear();
        }
        if let Some((path, file)) = &mut self.file {
            let flushed = file.flush();
            flushed.with_context(|| format!("write {}", path.display()))?;
        }
        let took = self.took.unwrap_or_else(|| self.started.elapsed());
        self.summary.for_seconds = took.as_millis() as f64 / 1000.0;
        // One of each class first, so that a frequent class hides no other.
        let nth = |n| self.examples.values().filter_map(move |all| all.get(n));
        let examples = (0..self.max_examples).flat_map(nth).take(self.max_examples);
        self.summary.examples = examples.cloned().collect();
        if self.summary.events == 0 {
            warn!(
                "no event was compared: run `walpost shadow` while the application writes events"
            );
        }
        Ok(self.summary)
    }
}

impl Summary {
    pub fn different(&self) -> u64 {
        self.events - self.same
    }

    pub fn text(&self) -> String {
        let mut lines: Vec<_> = self.examples.iter().map(Example::text).collect();
        lines.push(format!(
            "{} of slot {} compared in {:.0} s: {} the same, {} different",
            quantity(self.events, "event"),
            self.slot,
            self.for_seconds,
            self.same,
            self.different()
        ));
        let json_equal = match self.accepts_json_equal {
            true => "with the same JSON in other bytes, which is accepted",
            false => "with the same JSON in other bytes (`--ignore value-bytes` accepts that)",
        };
        let extra = "records have no event here: repeats, other producers' records, or events that this configuration would not publish";
        let counts = CLASSES.map(|(class, what)| (self.differences[&class], what));
        let counts = counts.into_iter();
        let counts = counts.chain([(self.json_equal, json_equal), (self.extra, extra)]);
        for (count, what) in counts.filter(|(count, _)| *count > 0) {
            lines.push(format!("{count:>8} {what}"));
        }
        lines.join("\n")
    }
}

impl Example {
    fn text(&self) -> String {
        let Difference {
            class,
            walpost,
            connector,
        } = &self.difference;
        let class = serde_json::to_value(class).unwrap_or_default();
        let class = class.as_str().unwrap_or_default();
        let id = self.event_id.as_deref().unwrap_or("without id");
        let place = self.record.as_ref().map_or_else(String::new, |place| {
            let partition = place.partition.unwrap_or_default();
            format!(
                " (topic {}, partition {partition}, offset {})",
                place.topic, place.offset
            )
        });
        format!(
            "{class}: event {id} at {}{place}\n  walpost:   {walpost}\n  connector: {connector}\n",
            self.position
        )
    }
}
