//! `scripts/torture --mix`: the features that a seed draws, and what cannot be combined.

use std::fmt;

use self::Feature::*;
use crate::harness::Dice;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Feature {
    /// No feature of its axis.
    Off,
    Kafka,
    RabbitMq,
    Shards,
    /// The number of shards changes in the middle of the run.
    Renumbering,
    /// A second group publishes all rows to a topic of its own.
    Groups,
    Where,
    Raw,
    Envelope,
    CloudEvents,
    StructuredCloudEvents,
    DebeziumEnvelope,
    Avro,
    Protobuf,
    JsonSchema,
    Compaction,
    Cleanup,
    Delayed,
    /// Two aggregate types share the consumers' topic and its keys.
    EqualKeys,
    SqlHandler,
    HttpHandler,
    VersionGuard,
    /// The version guard with `version_gaps = "hold"`.
    HeldGaps,
    /// The publishers mark rows as sent.
    Marking,
    /// With the version guard it keeps each key's newest state, and otherwise one row for each event.
    TableHandler,
}

const FORMATS: &[Feature] = &[
    Raw,
    Envelope,
    CloudEvents,
    StructuredCloudEvents,
    DebeziumEnvelope,
    Avro,
    Protobuf,
    JsonSchema,
];

/// A run has one value of each axis. In every second series, [`TableHandler`] replaces [`SqlHandler`] where it can.
const AXES: [&[Feature]; 12] = [
    &[Kafka, RabbitMq],
    FORMATS,
    &[Off, Shards],
    &[Off, Renumbering],
    &[Off, Groups],
    &[Off, Where],
    &[Off, Compaction],
    &[Off, Cleanup],
    &[Off, Delayed],
    &[Off, EqualKeys],
    &[SqlHandler, HttpHandler],
    &[Off, VersionGuard, HeldGaps],
];

/// Pairs that the product lacks or the manual excludes.
const EXCLUDED: [(Feature, Feature); 6] = [
    // Only Kafka compacts.
    (RabbitMq, Compaction),
    // docs/how-to/delayed.md: a delayed event's version is old when it arrives.
    (Delayed, VersionGuard),
    (Delayed, HeldGaps),
    // docs/consume/projections.md: the consumer must get every version.
    (HeldGaps, Compaction),
    (HeldGaps, Where),
    // The same page: a table takes whole states.
    (HeldGaps, TableHandler),
];

/// What a feature leaves out of a run: kinds of `--without`, and smaller parts.
const LEFT_OUT: [(&[Feature], &str); 8] = [
    // The fault alters one publication, and does not restore a shard's row filter.
    (&[Shards, Renumbering], "publication"),
    // Only one slot's keeper would know that the table has another name.
    (&[Shards, Renumbering, Groups], "schema"),
    // An accepted gap or an ignored event would hold its key for good.
    (&[HeldGaps], "publication"),
    (&[HeldGaps], "poison"),
    // The server's limit on WAL and the final refused row would stop the other slots, too.
    (&[Shards, Renumbering, Groups], SINGLE_SLOT_FAULTS),
    // A compacted topic refuses them.
    (&[Compaction], KEYLESS_ROWS),
    // They are partitions, whose `order_by` has no default for a moved row.
    (&[Delayed], TWO_TABLES),
    // The verdict's queue and the consumers' cannot lose and regain their bindings at the same instant.
    (&[RabbitMq], CONSUMED_ROUTE_FAULTS),
];
pub const SINGLE_SLOT_FAULTS: &str = "slot invalidation and finale";
pub const KEYLESS_ROWS: &str = "rows without a key";
pub const TWO_TABLES: &str = "two tables";
pub const CONSUMED_ROUTE_FAULTS: &str = "faults of the consumed route";

/// Seeds 1 to 30 are a series, 31 to 60 the next. Each seed prefers the pairs that its series has not had yet.
const SERIES: u64 = 30;
const CANDIDATES: usize = 300;

/// The value of each axis, and then [`Marking`] or `Off`. That has no axis, so that it changes no seed's other features.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mix([Feature; AXES.len()], Feature);

impl Mix {
    /// A run without `--mix`.
    pub const NONE: Mix = Mix([Off; AXES.len()], Off);

    pub fn of(seed: u64) -> Mix {
        let first = seed - (seed - 1) % SERIES;
        Mix::series(first, seed).pop().expect("one for each seed")
    }

    fn series(first: u64, last: u64) -> Vec<Mix> {
        // For each value, the bits of the values that it has met.
        let mut met = [0_u64; 64];
        let choose = |seed| {
            let mut dice = Dice::from_seed(seed);
            let gain = |mix: &Mix| -> u32 {
                let bits = mix.bits();
                mix.values().map(|n| (bits & !met[n]).count_ones()).sum()
            };
            let drawn = (0..CANDIDATES).map(|_| Mix::draw(seed, &mut dice));
            let best = drawn.filter(Mix::is_allowed).max_by_key(gain);
            let best = best.expect("an allowed candidate");
            best.values().for_each(|n| met[n] |= best.bits());
            let has_tables = first / SERIES % 2 == 1;
            if has_tables { best.with_table() } else { best }
        };
        (first..=last).map(choose).collect()
    }

    fn draw(seed: u64, dice: &mut Dice) -> Mix {
        let mut features = AXES.map(|axis| *dice.pick(axis));
        // scripts/torture starts RabbitMQ by the same rule.
        features[0] = if seed % 5 > 2 { RabbitMq } else { Kafka };
        let marks = seed.is_multiple_of(2) || seed.is_multiple_of(5);
        Mix(features, if marks { Marking } else { Off })
    }

    fn with_table(self) -> Mix {
        let replace = |it| if it == SqlHandler { TableHandler } else { it };
        let changed = Mix(self.0.map(replace), self.1);
        if changed.is_allowed() { changed } else { self }
    }

    fn is_allowed(&self) -> bool {
        // A table with versions takes one aggregate type.
        !(self.keeps_states() && self.has(EqualKeys)
            || EXCLUDED.iter().any(|(a, b)| self.has(*a) && self.has(*b)))
    }

    pub fn keeps_states(self) -> bool {
        self.has(TableHandler) && self.has(VersionGuard)
    }

    /// Numbers its values below 64. `Off` counts too, because a feature can hide the fault of another.
    fn values(self) -> impl Iterator<Item = usize> {
        self.0
            .into_iter()
            .enumerate()
            .map(|(axis, feature)| match feature {
                Off => axis,
                _ => AXES.len() + feature as usize,
            })
    }

    fn bits(self) -> u64 {
        self.values().map(|n| 1 << n).sum()
    }

    pub fn is_on(self) -> bool {
        self != Mix::NONE
    }

    pub fn has(self, feature: Feature) -> bool {
        self.0.contains(&feature) || self.1 == feature
    }

    pub fn format(self) -> Feature {
        self.0[1]
    }

    pub fn left_out(self) -> Vec<&'static str> {
        let applies = |(features, _): &(&[Feature], _)| features.iter().any(|f| self.has(*f));
        let mut parts: Vec<_> = LEFT_OUT
            .into_iter()
            .filter(applies)
            .map(|(_, part)| part)
            .collect();
        // A table with versions has no row for them.
        parts.extend(self.keeps_states().then_some(KEYLESS_ROWS));
        parts.sort_unstable();
        parts.dedup();
        parts
    }

    pub fn leaves_out(self, part: &str) -> bool {
        self.left_out().contains(&part)
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let features: Vec<_> = self
            .0
            .iter()
            .chain([&self.1])
            .filter(|feature| **feature != Off)
            .collect();
        write!(f, "{features:?} without {:?}", self.left_out())
    }
}

#[test]
fn the_first_thirty_seeds_have_each_pair_of_features_that_can_meet() {
    let mixes = Mix::series(1, SERIES);
    for (mix, seed) in mixes.iter().zip(1..) {
        println!("seed {seed}: {mix}");
    }
    assert_eq!(Mix::of(7), mixes[6]);
    let mut firsts = Vec::new();
    for (n, axis) in AXES.iter().enumerate() {
        let later = AXES[n + 1..].concat();
        let pairs = axis.iter().flat_map(|a| later.iter().map(|b| (*a, *b)));
        for (a, b) in pairs.filter(|(a, b)| *a != Off && *b != Off) {
            let first = mixes.iter().position(|mix| mix.has(a) && mix.has(b));
            let is_excluded = EXCLUDED.contains(&(a, b)) || EXCLUDED.contains(&(b, a));
            assert_eq!(first.is_none(), is_excluded, "{a:?} and {b:?}");
            firsts.extend(first);
        }
    }
    for feature in AXES.concat() {
        let meets = |mix: &Mix| mix.has(feature) && mix.has(Marking);
        assert!(mixes.iter().any(meets), "{feature:?} and Marking");
    }
    let early = firsts.iter().filter(|first| **first < 10).count();
    println!("the first ten have {early} of {} pairs", firsts.len());
    assert!(2 * early > firsts.len());
}

#[test]
fn the_second_series_has_both_kinds_of_table_on_both_brokers() {
    let mixes = Mix::series(SERIES + 1, 2 * SERIES);
    for (mix, seed) in mixes.iter().zip(SERIES + 1..) {
        println!("seed {seed}: {mix}");
    }
    let tables = Vec::from_iter(mixes.into_iter().filter(|mix| mix.has(TableHandler)));
    assert!(tables.iter().any(|mix| mix.keeps_states()));
    assert!(tables.iter().any(|mix| !mix.keeps_states()));
    for broker in AXES[0] {
        assert!(tables.iter().any(|mix| mix.has(*broker)), "{broker:?}");
    }
}
