//! The verdict of a run: what was committed against what is in Kafka, and when it came there
//! against where the slot stood.

use std::{
    collections::{HashMap, HashSet},
    fmt::Write as _,
};

use walpost::{core::wal::position::Position, tools::audit::Fault};

use super::{
    brokers::Brokers,
    formats,
    history::{History, Moment},
    mix::Feature,
    observer::{Observed, Sample},
    publication::Gap,
    shards::{COPY, Share},
    world::{ALL_ROWS, CONDITION, WRITTEN_BY},
};
use crate::{
    checker::{Arrived, Committed, Verdict, judge},
    harness::{
        Scene,
        records::Record,
        terms::{Judged, Terms},
    },
};

#[derive(Clone)]
pub struct Evidence {
    pub(super) committed: Vec<Committed>,
    /// Event id → `seq` of the table, and the transaction that wrote it.
    pub(super) rows: HashMap<String, (i64, u64)>,
    /// By topic, partition and offset, each with the moment at which the broker took it.
    pub(super) arrived: Vec<(Arrived, Moment)>,
    /// The same of what somebody asked for once more: an event may come at any place then.
    pub(super) asked_for: Vec<(Arrived, Moment)>,
    /// Event id → the moment of its first arrival.
    pub(super) first: HashMap<String, Moment>,
    /// Records of rows that `recover` requested.
    pub recovered: usize,
    /// A record that has no position and does not say why.
    placeless: Option<(String, Moment)>,
    /// Records that came from a dead letter, by topic, partition and offset.
    pub(super) released: HashSet<(String, i32, i64)>,
    /// Event id → the moment at which its first dead letter was committed.
    pub(super) letters: HashMap<String, Moment>,
    /// Events that an operator gave up.
    pub(super) ignored: HashSet<String>,
    /// Event id → the moment at which clean-up removed its row.
    removed: HashMap<String, Moment>,
    /// Event id → the moment at which its row was marked as sent.
    marked: HashMap<String, Moment>,
    /// The events whose rows were marked more than once.
    marked_again: Vec<String>,
    /// Event id → the moment from which on the table lacked a later row of its key.
    followed_by_hole: HashMap<String, Moment>,
}

/// Longer values are compared by their digest: a run has gigabytes of them.
const DIGESTED: usize = 500;

impl Evidence {
    /// Reads the rows, and one group's records and dead letters.
    pub fn gather(
        scene: &Scene,
        brokers: &dyn Brokers,
        format: Feature,
        is_second_group: bool,
    ) -> Evidence {
        // A delayed event gets its place in the order when it is moved.
        let rows = scene.sql.rows(&format!(
            "SELECT event_id::text, seq, {WRITTEN_BY}, aggregate_id, coalesce(payload->>'seq', seq::text), {} FROM {ALL_ROWS} WHERE {CONDITION}",
            shorten_sql("payload::text")
        ));
        let of_group = format!(
            "(slot = '{}') = {is_second_group}",
            Share::SecondGroup.slot(scene)
        );
        let mut topics = scene.topics();
        topics.retain(|topic| (*topic == scene.topic(COPY)) == is_second_group);
        let mut places = HashMap::new();
        let event = |row: Vec<Option<String>>| {
            let [id, place, by, key, seq, value] = <[_; 6]>::try_from(row).expect("six columns");
            let id = id.expect("an id");
            let place = place.and_then(|text| text.parse().ok());
            let by = by.and_then(|text| text.parse().ok());
            places.insert(id.clone(), place.zip(by).expect("numbers"));
            Committed {
                id,
                key: key.map(String::into_bytes),
                seq: seq.and_then(|text| text.parse().ok()).unwrap_or_default(),
                value: value.map(String::into_bytes),
            }
        };
        let committed = rows.into_iter().map(event).collect();
        let (mut arrived, mut recovered, mut placeless) = (Vec::new(), 0, None);
        let (mut asked_for, mut released) = (Vec::new(), HashSet::new());
        for topic in topics {
            brokers.read(scene, &topic, &mut |record| {
                let is_placed = record.header("wal_position").is_some();
                let reread = record.header("walpost_replay").map(str::to_owned);
                recovered += usize::from(reread.as_deref() == Some("recover"));
                let is_asked_for = record.is_asked_for();
                let (arrived_, at) = digest(record, format);
                // One of a letter has its position, unless its row was read from the table.
                let is_released = reread.as_deref() == Some("dead-letter");
                if is_released {
                    let Arrived {
                        topic,
                        partition,
                        offset,
                        ..
                    } = &arrived_;
                    released.insert((topic.clone(), *partition, *offset));
                }
                if is_placed == reread.is_some() && !is_released {
                    let text = format!("{arrived_}, walpost_replay {reread:?}");
                    placeless.get_or_insert((text, at));
                }
                let place = if is_asked_for {
                    &mut asked_for
                } else {
                    &mut arrived
                };
                place.push((arrived_, at));
            });
        }
        arrived.sort_by(|(a, _), (b, _)| {
            (&a.topic, a.partition, a.offset).cmp(&(&b.topic, b.partition, b.offset))
        });
        let mut first: HashMap<String, Moment> = HashMap::new();
        for (record, at) in &arrived {
            if let Some(id) = &record.id {
                let known = first.entry(id.clone()).or_insert(*at);
                *known = (*known).min(*at);
            }
        }
        Evidence {
            committed,
            rows: places,
            arrived,
            asked_for,
            first,
            recovered,
            placeless,
            released,
            letters: letters(scene, &of_group),
            ignored: ignored(scene, &of_group),
            removed: removed(scene),
            marked_again: marked_again(scene),
            marked: marked(scene),
            followed_by_hole: followed_by_hole(scene),
        }
    }

    /// Leaves out these events, which another shard's verdict has.
    pub fn without(mut self, ids: &HashSet<String>) -> Evidence {
        self.committed.retain(|event| !ids.contains(&event.id));
        for records in [&mut self.arrived, &mut self.asked_for] {
            records.retain(|(record, _)| record.id.as_ref().is_none_or(|id| !ids.contains(id)));
        }
        self
    }

    /// A record of this event or of a later one of its key.
    pub fn of_key_from(&self, id: &str) -> Option<String> {
        let event = self.committed.iter().find(|event| event.id == id)?;
        let is_later = |other: &&Committed| other.key == event.key && other.seq >= event.seq;
        let later: HashMap<&str, u64> = self
            .committed
            .iter()
            .filter(is_later)
            .map(|event| (event.id.as_str(), event.seq))
            .collect();
        self.arrived.iter().find_map(|(record, _)| {
            let seq = later.get(record.id.as_deref()?)?;
            Some(format!("seq {seq} at {record}"))
        })
    }

    /// Every way in which the promise can be broken.
    pub fn judge(
        &self,
        positions: &HashMap<String, Position>,
        samples: &[Sample],
        history: &History,
        terms: &Terms,
        gaps: &[Gap],
    ) -> Judged {
        // Nobody owes them. A later `recover` that looks back so far publishes them all the same, behind what came
        // meanwhile; and what was ignored after it had arrived is missing among repeats.
        let is_accepted = |event: &&Committed| !self.is_owed(event, positions, gaps);
        let owed = self.committed.iter().filter(|event| !is_accepted(event));
        let owed: Vec<Committed> = owed.cloned().collect();
        let accepted = self.committed.iter().filter(is_accepted);
        let accepted: HashSet<&str> = accepted.map(|event| event.id.as_str()).collect();
        let is_owed = |(record, _): &&(Arrived, Moment)| {
            let id = record.id.as_deref();
            id.is_none_or(|id| !accepted.contains(id))
        };
        let arrived: Vec<(Arrived, Moment)> = self
            .arrived
            .iter()
            .filter(is_owed)
            .filter(|(record, at)| !self.repeats_before_hole(record, *at))
            .cloned()
            .collect();
        let is_letter = |record: &Arrived| {
            let place = (record.topic.clone(), record.partition, record.offset);
            self.released.contains(&place)
        };
        let judged = terms.judge(&owed, &arrived, is_letter);
        self.tell(&judged.verdict, history);
        self.judge_asked_for(history);
        self.judge_removed(&owed, history);
        self.judge_marked(history);
        if let Some(text) = &judged.unfenced {
            history.found("not fenced", None, text.clone());
        }
        self.judge_positions(positions, gaps, history);
        let is_left_out = |event: &Committed| gaps.iter().any(|g| self.is_in(g, event, positions));
        let mut unseen = self
            .committed
            .iter()
            .filter(|e| !positions.contains_key(&e.id));
        if let Some(event) = unseen.find(|event| !is_left_out(event)) {
            let text = format!(
                "the second slot did not see event {}, (number, transaction) {:?}; the publication's gaps are {gaps:?}",
                event.id, self.rows[&event.id]
            );
            history.found("harness", None, text);
        }
        self.judge_slot(positions, gaps, samples, history);
        judged
    }

    /// No operator has ignored the event, or accepted a gap that it is in.
    pub fn is_owed(
        &self,
        event: &Committed,
        positions: &HashMap<String, Position>,
        gaps: &[Gap],
    ) -> bool {
        let mut accepted = gaps.iter().filter(|gap| gap.is_accepted);
        !self.ignored.contains(&event.id) && !accepted.any(|gap| self.is_in(gap, event, positions))
    }

    /// A repeat from the table, behind which clean-up had removed a row of its key: that one cannot come again.
    fn repeats_before_hole(&self, record: &Arrived, at: Moment) -> bool {
        let is_before = |moments: &HashMap<String, Moment>| {
            let moment = record.id.as_ref().and_then(|id| moments.get(id));
            moment.is_some_and(|moment| *moment < at)
        };
        record.position.is_none() && is_before(&self.first) && is_before(&self.followed_by_hole)
    }

    /// The stream may lack it, by the publication's doing.
    pub(super) fn is_in(
        &self,
        gap: &Gap,
        event: &Committed,
        positions: &HashMap<String, Position>,
    ) -> bool {
        let (_, transaction) = self.rows[&event.id];
        gap.has(transaction, positions.get(&event.id))
    }

    fn tell(&self, verdict: &Verdict, history: &History) {
        for (fault, count) in &verdict.faults {
            let example = verdict.examples.iter().find(|e| e.fault == *fault);
            let text = example.map_or("", |example| &example.history);
            let at = ids(text).find_map(|id| self.first.get(id)).copied();
            let around = self.around(ids(text).next(), history);
            let text = format!("{count} times; {text}{around}");
            history.found(&fault.to_string(), at, text);
        }
    }

    /// They come when somebody wants them, but as they were.
    fn judge_asked_for(&self, history: &History) {
        let arrived: Vec<Arrived> = self.asked_for.iter().map(|(r, _)| r.clone()).collect();
        let mut verdict = judge(&self.committed, &arrived);
        let kinds = [Fault::Invented, Fault::Altered, Fault::Split];
        verdict.faults.retain(|fault, _| kinds.contains(fault));
        self.tell(&verdict, history);
    }

    /// Clean-up removes a row only when its event is in Kafka, even if the stream would still deliver it.
    fn judge_removed(&self, owed: &[Committed], history: &History) {
        for Committed { id, .. } in owed {
            if let Some(at) = self.removed.get(id)
                && self.first.get(id).is_none_or(|first| first > at)
            {
                let around = self.around(Some(id), history);
                let text = format!("event {id} was not in Kafka when its row was removed{around}");
                return history.found("removed early", Some(*at), text);
            }
        }
    }

    /// A row is marked only when the broker has its event. That holds in an accepted gap too.
    fn judge_marked(&self, history: &History) {
        let events = self.committed.iter().map(|event| &event.id);
        for id in events.filter(|id| !self.ignored.contains(*id)) {
            if let Some(at) = self.marked.get(id)
                && self.first.get(id).is_none_or(|first| first > at)
            {
                let around = self.around(Some(id), history);
                let text = format!("the broker lacked event {id} when its row was marked{around}");
                return history.found("marked early", Some(*at), text);
            }
        }
        // A row that comes again is not sent if it has a dead letter.
        let again = self.marked_again.iter();
        for id in again.filter(|id| self.first.contains_key(*id) && !self.letters.contains_key(*id))
        {
            let first_mark = self.marked[id];
            let mut records = self.arrived.iter().chain(&self.asked_for);
            let is_ours = self.committed.iter().any(|event| event.id == *id);
            if is_ours
                && !records.any(|(record, at)| record.id.as_ref() == Some(id) && *at >= first_mark)
            {
                let text = format!(
                    "the row of event {id} was set back, and marked again without a record"
                );
                return history.found("marked again", Some(first_mark), text);
            }
        }
    }

    /// Events that operators gave up.
    pub fn count_ignored(&self) -> usize {
        self.ignored.len()
    }

    /// Rows that the publication left out.
    pub fn count_left_out(&self, observed: &Observed) -> usize {
        let positions = &observed.decoder.positions;
        let unseen = |event: &&Committed| !positions.contains_key(&event.id);
        self.committed.iter().filter(unseen).count()
    }

    /// The publisher's positions are the server's. Of a transaction that was open while the publication
    /// changed, the server may give one slot a row that it does not give another: its rows are
    /// then counted differently.
    fn judge_positions(
        &self,
        positions: &HashMap<String, Position>,
        gaps: &[Gap],
        history: &History,
    ) {
        for (record, at) in &self.arrived {
            let Some(id) = &record.id else { continue };
            let (Some(truth), Some(position)) = (positions.get(id), record.position) else {
                continue;
            };
            let transaction = self.rows.get(id).map_or(0, |(_, transaction)| *transaction);
            let is_torn = gaps.iter().any(|gap| gap.has(transaction, Some(truth)));
            if position != *truth && !(is_torn && position.commit == truth.commit) {
                let text = format!("{record}, but the server has it at {truth}");
                return history.found("wrong position", Some(*at), text);
            }
        }
        if let Some((text, at)) = &self.placeless {
            history.found("wrong headers", Some(*at), text.clone());
        }
    }

    /// The records of the event's key around its own ones.
    pub(super) fn around(&self, id: Option<&str>, history: &History) -> String {
        let mut text = String::new();
        let Some(event) = id.and_then(|id| self.committed.iter().find(|event| event.id == id))
        else {
            return text;
        };
        if event.key.is_none() {
            return text;
        }
        let seqs: HashMap<&str, u64> = self
            .committed
            .iter()
            .map(|e| (e.id.as_str(), e.seq))
            .collect();
        let of_key: Vec<_> = self
            .arrived
            .iter()
            .filter(|(r, _)| r.key == event.key)
            .collect();
        let is_its = |record: &Arrived| record.id.as_ref() == Some(&event.id);
        // Of a lost one: where it is missing.
        let seq_of = |record: &Arrived| record.id.as_deref().and_then(|id| seqs.get(id));
        let middle = of_key
            .iter()
            .position(|(record, _)| is_its(record))
            .or_else(|| {
                of_key
                    .iter()
                    .position(|(r, _)| seq_of(r) > Some(&event.seq))
            })
            .unwrap_or(of_key.len());
        for (record, at) in &of_key[middle.saturating_sub(8)..of_key.len().min(middle + 8)] {
            let seq = seq_of(record);
            let _ = write!(
                text,
                "\n    {}  seq {}  {record}",
                history.second(*at),
                seq.map_or("?".into(), u64::to_string)
            );
        }
        text
    }
}

/// The ids that a verdict's history names.
fn ids(text: &str) -> impl Iterator<Item = &str> {
    let words: Vec<&str> = text.split([' ', ',', ';', ':']).collect();
    let pairs: Vec<_> = words.windows(2).map(|pair| (pair[0], pair[1])).collect();
    pairs
        .into_iter()
        .filter(|(word, _)| *word == "event")
        .map(|(_, id)| id)
}

/// The first letter of each event. One that an operator has resent says nothing of the slot.
fn letters(scene: &Scene, of_group: &str) -> HashMap<String, Moment> {
    moments(scene, &format!(
        "SELECT event_id, floor(extract(epoch FROM min(pg_xact_commit_timestamp({WRITTEN_BY}::xid))) * 1000)::bigint
         FROM public.letters WHERE event_id IS NOT NULL AND {of_group} GROUP BY event_id"
    ))
}

fn removed(scene: &Scene) -> HashMap<String, Moment> {
    let query = "SELECT event_id, floor(extract(epoch FROM at) * 1000)::bigint FROM public.removed";
    moments(scene, query)
}

/// Only a run with marking has the table.
fn has_marks(scene: &Scene) -> bool {
    let table = "SELECT to_regclass('public.marked')::text";
    scene.sql.value(table).is_some()
}

fn marked_again(scene: &Scene) -> Vec<String> {
    if !has_marks(scene) {
        return Vec::new();
    }
    let query = "SELECT event_id::text FROM public.marked GROUP BY event_id HAVING count(*) > 1";
    scene.sql.column(query)
}

fn marked(scene: &Scene) -> HashMap<String, Moment> {
    if !has_marks(scene) {
        return HashMap::new();
    }
    let query = "SELECT event_id, floor(extract(epoch FROM min(at)) * 1000)::bigint FROM public.marked GROUP BY event_id";
    moments(scene, query)
}

/// Clean-up goes by the numbers of transactions, which are not in commit order.
fn followed_by_hole(scene: &Scene) -> HashMap<String, Moment> {
    let query = "SELECT event_id, floor(extract(epoch FROM min(at) OVER (PARTITION BY aggregate_id ORDER BY seq DESC
            ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)) * 1000)::bigint
        FROM (SELECT event_id, aggregate_id, seq, at FROM public.removed UNION ALL SELECT event_id, aggregate_id, seq, NULL FROM public.outbox) r";
    moments(scene, query)
}

/// By event id.
fn moments(scene: &Scene, query: &str) -> HashMap<String, Moment> {
    let rows = scene.sql.rows(query);
    let moment = |row: Vec<Option<String>>| {
        let [id, at] = <[_; 2]>::try_from(row).expect("two columns");
        Some((id?, at?.parse().ok()?))
    };
    rows.into_iter().filter_map(moment).collect()
}

fn ignored(scene: &Scene, of_group: &str) -> HashSet<String> {
    let query = format!("SELECT DISTINCT event_id FROM walpost.dead_letter
        WHERE event_id IS NOT NULL AND status = 'ignored' AND error_class IS DISTINCT FROM 'resend' AND {of_group}");
    scene.sql.column(&query).into_iter().collect()
}

fn digest(record: Record, format: Feature) -> (Arrived, Moment) {
    let mut arrived = record.arrived();
    let payload = arrived
        .value
        .and_then(|value| formats::read_record(format, value));
    arrived.value = payload.map(shorten);
    (arrived, record.timestamp.unwrap_or_default())
}

/// Replaces a long value by its digest.
pub fn shorten(value: Vec<u8>) -> Vec<u8> {
    if value.len() <= DIGESTED {
        return value;
    }
    let hex = openssl::sha::sha256(&value).map(|byte| format!("{byte:02x}"));
    hex.concat().into_bytes()
}

/// Does the same to an expression of SQL.
pub fn shorten_sql(text: &str) -> String {
    format!(
        "CASE WHEN octet_length({text}) > {DIGESTED} THEN encode(sha256(convert_to({text}, 'UTF8')), 'hex') ELSE {text} END"
    )
}
