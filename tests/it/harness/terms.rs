//! Who published when, and of which slot. A publisher that was superseded may repeat, late, what its
//! client library still had: those records have no place in the order of repeats.

use std::{
    collections::{HashMap, HashSet},
    fs,
    path::PathBuf,
};

use walpost::{core::wal::position::Lsn, tools::audit::Fault};

use super::{
    Walpost,
    batches::{Batches, Producer},
    records::Record,
};
use crate::checker::{Arrived, Committed, Verdict, judge};

/// From here on, until the next one's begins, one process is the publisher.
struct Term {
    /// In µs since 1970.
    began: i64,
    process: usize,
    /// What it sends is of here or later.
    start: Lsn,
}

/// From a moment on a process sent nothing new, until it was sure of the slot again.
struct Silence {
    /// In µs since 1970.
    began: i64,
    ended: i64,
    process: usize,
    /// What its client still had then.
    records: usize,
}

pub struct Terms {
    /// In order.
    terms: Vec<Term>,
    silences: Vec<Silence>,
    /// Of each process.
    logs: Vec<PathBuf>,
    /// The number that the brokers gave a producer → the process that it is in.
    producers: HashMap<Producer, usize>,
    /// By topic.
    batches: HashMap<String, Batches>,
    /// Topic and offset → the process that sent the record, where the brokers have no batches that tell.
    senders: HashMap<(String, i64), usize>,
    /// Records of a connection that was given up, which arrived behind those of the next one.
    overtaken: HashSet<(String, i64)>,
}

/// The judgement of publishers that superseded each other.
pub struct Judged {
    pub verdict: Verdict,
    /// How often another process than before became the publisher.
    pub take_overs: usize,
    /// Records that came late.
    pub late: usize,
    /// The most that one process left behind when it was superseded.
    pub most: usize,
    /// Its log, and the first and the last of these records.
    pub whose: String,
    /// A process sent more after it had lost the slot than its client had then.
    pub unfenced: Option<String>,
}

/// A process that ended with exit code 0: nothing that it read is left.
pub struct Ended {
    pub log: PathBuf,
    /// In µs since 1970.
    pub at: i64,
    /// Where the slot stood then.
    pub confirmed: Lsn,
}

/// What a publisher says that lost the slot to another one.
const TAKEN_OVER: &str = "another publisher took over slot";

impl Terms {
    /// By the publishers' logs, which have to tell enough; see `reveal`.
    pub fn read(publishers: &[&Walpost], batches: HashMap<String, Batches>) -> Terms {
        let (mut terms, mut producers) = (Vec::new(), HashMap::new());
        let mut silences = Vec::new();
        let logs = publishers.iter().flat_map(|walpost| files(walpost, "err"));
        let logs: Vec<PathBuf> = logs.collect();
        for (process, log) in logs.iter().enumerate() {
            let log = fs::read(log).expect("read a log");
            let mut silence: Option<Silence> = None;
            for line in String::from_utf8_lossy(&log).lines() {
                if let Some((at, is_sure, records)) = ownership(line) {
                    let goes_on = silence.take_if(|_| is_sure);
                    silences.extend(goes_on.map(|silence| Silence {
                        ended: at,
                        ..silence
                    }));
                    if !is_sure {
                        // The first word counts: nothing comes to what the client has.
                        silence.get_or_insert(Silence {
                            began: at,
                            ended: i64::MAX,
                            process,
                            records,
                        });
                    }
                }
                if let Some((id, epoch)) = producer(line) {
                    producers.extend([((id, None), process), ((id, Some(epoch)), process)]);
                }
                terms.extend(term(line, process));
            }
            silences.extend(silence);
        }
        terms.sort_by_key(|term: &Term| term.began);
        Terms {
            terms,
            silences,
            logs,
            producers,
            batches,
            senders: HashMap::new(),
            overtaken: HashSet::new(),
        }
    }

    /// A process of these publishers sent the record, at a time in µs since 1970: the last one that had the slot by then.
    #[cfg_attr(not(feature = "rabbitmq"), expect(dead_code))]
    pub fn learn_sender(&mut self, record: &Record, by: &[&Walpost], at: i64, is_overtaken: bool) {
        let place = (record.topic.clone(), record.offset);
        let is_its = |term: &&Term| {
            by.iter()
                .any(|by| self.logs[term.process].starts_with(&by.folder))
        };
        let mut terms = self.terms.iter().filter(is_its);
        if let Some(process) = terms.rfind(|term| term.began <= at).map(|t| t.process) {
            self.senders.insert(place.clone(), process);
        }
        if is_overtaken {
            self.overtaken.insert(place);
        }
    }

    /// How often another process than before became the publisher.
    pub fn take_overs(&self) -> usize {
        let pairs = self.terms.windows(2);
        pairs.filter(|p| p[0].process != p[1].process).count()
    }

    /// The shared verdict. `arrived` with the broker's time, in ms since 1970; `is_letter`: it came from
    /// a dead letter, long after its place.
    pub fn judge(
        &self,
        committed: &[Committed],
        arrived: &[(Arrived, i64)],
        is_letter: impl Fn(&Arrived) -> bool,
    ) -> Judged {
        let mut timely = Vec::new();
        let mut left = HashMap::<_, Vec<(&Arrived, i64)>>::new();
        let mut late = 0;
        for (record, at) in arrived {
            match self.lateness(record, *at, is_letter(record)) {
                None => timely.push(record.clone()),
                Some(superseded) => {
                    late += 1;
                    if let Some(term) = superseded {
                        left.entry(term).or_default().push((record, *at));
                    }
                }
            }
        }
        let all: Vec<Arrived> = arrived.iter().map(|(record, _)| record.clone()).collect();
        let mut verdict = judge(committed, &all);
        let repeats = judge(committed, &timely);
        verdict.replace(&[Fault::NoSuffix, Fault::Stale], repeats);
        let unfenced = self.unfenced(left.values().flatten());
        let most = left.into_iter().max_by_key(|(_, records)| records.len());
        let tell = |((process, _), mut records): (_, Vec<(&Arrived, i64)>)| {
            records.sort_by_key(|(_, at)| *at);
            let [first, last] = [records.first(), records.last()].map(|found| {
                let (record, at) = found.expect("one at least");
                let at = jiff::Timestamp::from_millisecond(*at).expect("a time");
                format!("{record} at {at}")
            });
            let log: &PathBuf = &self.logs[process];
            (
                records.len(),
                format!("{}: from {first} to {last}", log.display()),
            )
        };
        let (most, whose) = most.map(tell).unwrap_or_default();
        Judged {
            verdict,
            take_overs: self.take_overs(),
            late,
            most,
            whose,
            unfenced,
        }
    }

    /// Of records that came late: what a client had when its process fell silent may come, and no more.
    fn unfenced<'a>(&self, late: impl Iterator<Item = &'a (&'a Arrived, i64)>) -> Option<String> {
        let mut counts = HashMap::<usize, Vec<&(&Arrived, i64)>>::new();
        for found in late {
            let (record, at) = found;
            let process = self.process(record);
            let is_in = |s: &Silence| {
                Some(s.process) == process && s.began < at * 1_000 && at * 1_000 < s.ended
            };
            if let Some(n) = self.silences.iter().position(is_in) {
                counts.entry(n).or_default().push(found);
            }
        }
        counts.into_iter().find_map(|(n, records)| {
            let silence = &self.silences[n];
            let (record, at) = records.iter().max_by_key(|(_, at)| *at)?;
            (records.len() > silence.records).then(|| {
                format!(
                    "{} sent {} records after it had lost the slot, and its client had {} then; the last is {record} at {}",
                    self.logs[silence.process].display(),
                    records.len(),
                    silence.records,
                    jiff::Timestamp::from_millisecond(*at).expect("a time"),
                )
            })
        })
    }

    /// A record that a process sent, and that is behind the slot's place although the process ended with
    /// 0. What it sent before another one had the slot is the other one's to confirm.
    pub fn left_behind(&self, ended: &Ended, arrived: &[(Arrived, i64)]) -> Option<String> {
        let process = self.logs.iter().position(|log| *log == ended.log)?;
        let last = self.terms.iter().rfind(|term| term.began < ended.at)?;
        // The other one may not have come to its stream.
        let log = fs::read(&ended.log).expect("read a log");
        let log = String::from_utf8_lossy(&log);
        let last_stream = log.rsplit("replication started").next();
        let has_lost = |log: &str| log.contains(TAKEN_OVER) || log.contains("standby: slot");
        let is_superseded = last_stream.is_some_and(has_lost);
        if last.process != process || is_superseded {
            return None;
        }
        let is_left = |(record, at): &&(Arrived, i64)| {
            let is_behind = record.position.is_some_and(|p| p.commit >= ended.confirmed);
            is_behind && at * 1_000 >= last.began && self.process(record) == Some(process)
        };
        let (record, _) = arrived.iter().find(is_left)?;
        let (log, confirmed) = (ended.log.display(), ended.confirmed);
        Some(format!(
            "{log} ended with 0 and the slot at {confirmed}, but it had sent {record}"
        ))
    }

    /// The log of the process that sent a record.
    pub fn sender(&self, record: &Arrived) -> Option<&PathBuf> {
        Some(&self.logs[self.process(record)?])
    }

    /// Who sent a record, if its log tells.
    fn process(&self, record: &Arrived) -> Option<usize> {
        let Some(batches) = self.batches.get(&record.topic) else {
            let place = (record.topic.clone(), record.offset);
            return self.senders.get(&place).copied();
        };
        let producer = batches.producer(record.partition, record.offset)?;
        self.producers.get(&producer).copied()
    }

    /// `Some` of a late one; in it, of which process, and the term that superseded it.
    fn lateness(
        &self,
        record: &Arrived,
        at: i64,
        is_letter: bool,
    ) -> Option<Option<(usize, usize)>> {
        // The broker's clock shows whole milliseconds.
        let now = self
            .terms
            .partition_point(|term| term.began < (at + 1) * 1_000);
        let current = self.terms.get(now.checked_sub(1)?)?;
        // One that was killed at once may not have told its producer's number: then it is taken for the current one.
        let process = self.process(record).unwrap_or(current.process);
        if process != current.process {
            // Until it publishes again, however often others do.
            let own = self.terms[..now].iter().rposition(|t| t.process == process);
            return Some(Some((process, own.unwrap_or_default())));
        }
        let is_old = record.position.is_some_and(|p| p.commit < current.start);
        let place = (record.topic.clone(), record.offset);
        ((is_old && !is_letter) || self.overtaken.contains(&place)).then_some(None)
    }
}

/// From now on the publisher's log tells what `Terms` reads.
pub fn reveal(walpost: &mut Walpost) {
    walpost
        .set("kafka.properties.debug", "eos")
        .environment("WALPOST_LOG_LEVEL", "debug");
}

/// Each process has one of each kind.
fn files(walpost: &Walpost, kind: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(&walpost.folder).expect("read the publisher's folder");
    let files = files.map(|entry| entry.expect("read the publisher's folder").path());
    files
        .filter(|file| file.extension().is_some_and(|extension| extension == kind))
        .collect()
}

/// The id and the epoch that a producer was given.
fn producer(line: &str) -> Option<(i64, i16)> {
    let (_, fields) = line.split_once("Acquired PID{Id:")?;
    let (id, epoch) = fields.split_once('}')?.0.split_once(",Epoch:")?;
    Some((id.parse().ok()?, epoch.parse().ok()?))
}

/// When a process became sure of the slot or ceased to be, and what its client had.
fn ownership(line: &str) -> Option<(i64, bool, usize)> {
    let (_, fields) = line.split_once("slot ownership changed ownership=")?;
    let (ownership, records) = fields.split_once(" records=")?;
    let records = records.split_whitespace().next()?.parse().ok()?;
    Some((time(line)?, ownership == "Verified", records))
}

/// Of a line of a log, in µs since 1970.
fn time(line: &str) -> Option<i64> {
    let time: jiff::Timestamp = line.split(' ').next()?.parse().ok()?;
    Some(time.as_microsecond())
}

fn term(line: &str, process: usize) -> Option<Term> {
    let start = match line.split_once("replication started") {
        Some((_, fields)) => fields.split_once("start_lsn=")?.1,
        // Meanwhile it sends dead letters too, of any position.
        None if line.contains("publishing rows of the table") => "0/0",
        None => return None,
    };
    Some(Term {
        began: time(line)?,
        process,
        start: start.split_whitespace().next()?.parse().ok()?,
    })
}
