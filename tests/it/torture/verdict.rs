//! Judges each slot's rows apart, once all publishers have stopped. If the number of shards has changed, the rows that an old
//! and a new shard have in common get one verdict, in which the new publishers succeed the old ones.

use std::collections::HashMap;

use super::{
    audit,
    brokers::Brokers,
    effects::Expected,
    evidence::Evidence,
    history::History,
    is_exactly_once,
    mix::{Feature, Mix},
    observer::Observed,
    once, progress,
    publication::Gap,
    shards::{self, Share},
    world::{ALL_ROWS, CONDITION, TWIN, WIDE},
};
use crate::harness::{
    Scene, Walpost,
    terms::{Ended, Judged, Terms},
};

/// What is known of one slot.
pub struct SlotRun<'a> {
    pub share: Share,
    pub walposts: &'a [Walpost],
    pub observed: Observed,
    pub gaps: Vec<Gap>,
    pub ended: Vec<Ended>,
}

pub struct SlotVerdict<'a> {
    pub evidence: Evidence,
    pub observed: &'a Observed,
    pub terms: Terms,
    pub judged: Judged,
}

pub struct Judge<'a> {
    scene: &'a Scene,
    brokers: &'a dyn Brokers,
    history: &'a History,
    slots: &'a [SlotRun<'a>],
    /// The evidence of each group.
    groups: Vec<Evidence>,
}

impl<'a> Judge<'a> {
    pub fn new(
        scene: &'a Scene,
        brokers: &'a dyn Brokers,
        history: &'a History,
        slots: &'a [SlotRun<'a>],
        mix: Mix,
    ) -> Self {
        let gather = |is_second| Evidence::gather(scene, brokers, mix.format(), is_second);
        let mut groups = vec![gather(false)];
        groups.extend(mix.has(Feature::Groups).then(|| gather(true)));
        Judge {
            scene,
            brokers,
            history,
            slots,
            groups,
        }
    }

    /// Judges all rows. Returns the first verdict with a finding, or else the chosen shard's.
    pub fn judge_rows(&self) -> SlotVerdict<'a> {
        let mut shown = None;
        for slot in self.slots.iter().filter(|slot| !slot.share.is_next()) {
            let mut lines: Vec<_> = self.successors(slot).map(|next| vec![slot, next]).collect();
            if lines.is_empty() {
                lines.push(vec![slot]);
            }
            let mut committed = 0;
            for line in lines {
                let was_clean = self.history.is_clean();
                let verdict = self.judge_line(&line);
                committed += verdict.judged.verdict.committed;
                if shown.is_none() || was_clean != self.history.is_clean() {
                    shown = Some(verdict);
                }
            }
            if committed == 0 {
                self.history.found(
                    "harness",
                    None,
                    format!("{} has no rows", slot.share.slot(self.scene)),
                );
            }
        }
        let unpublished =
            format!("SELECT min(event_id::text) FROM public.removed WHERE NOT {CONDITION}");
        if let Some(id) = self.scene.sql.value(&unpublished) {
            self.history.found(
                "removed early",
                None,
                format!("event {id} does not meet `where`"),
            );
        }
        shown.expect("a slot")
    }

    fn successors(&self, slot: &SlotRun) -> impl Iterator<Item = &'a SlotRun<'a>> {
        self.slots
            .iter()
            .filter(|next| slot.share.is_first() && next.share.is_next())
    }

    /// Returns the evidence of the rows that all these slots have.
    fn evidence(&self, line: &[&SlotRun]) -> Evidence {
        let group = &self.groups[usize::from(line[0].share == Share::SecondGroup)];
        let foreign = line
            .iter()
            .flat_map(|slot| shards::foreign_events(self.scene, &slot.share.slot(self.scene)));
        group.clone().without(&foreign.collect())
    }

    /// `line`: a slot, and perhaps one successor.
    fn judge_line(&self, line: &[&'a SlotRun<'a>]) -> SlotVerdict<'a> {
        let (mut evidence, observed) = (self.evidence(line), &line[0].observed);
        let positions = &observed.decoder.positions;
        // A row's number within its transaction changes with the number of shards.
        for (record, _) in evidence.arrived.iter_mut().filter(|_| line.len() > 1) {
            let truth = record.id.as_ref().and_then(|id| positions.get(id));
            if let (Some(position), Some(truth)) = (&mut record.position, truth) {
                position.ordinal = truth.ordinal;
            }
        }
        let walposts: Vec<_> = line.iter().flat_map(|slot| slot.walposts).collect();
        let samples: Vec<_> = line
            .iter()
            .flat_map(|slot| slot.observed.samples.clone())
            .collect();
        let terms = self.brokers.terms(self.scene, &walposts);
        let judged = evidence.judge(positions, &samples, self.history, &terms, &line[0].gaps);
        let wait = progress::judge(&evidence, positions, &line[0].gaps, &samples, self.history);
        println!("  without a fault, a settled row waited at most {wait} ms for the slot");
        if is_exactly_once() {
            once::judge(&evidence, &walposts, self.history);
        }
        for ended in line.iter().flat_map(|slot| &slot.ended) {
            if let Some(text) = terms.left_behind(ended, &evidence.arrived) {
                self.history
                    .found("left behind", Some(ended.at / 1_000), text);
            }
        }
        if self.slots.len() > 1 {
            let names: Vec<_> = line
                .iter()
                .map(|slot| slot.share.slot(self.scene))
                .collect();
            println!(
                "  {}: {} take-overs, {}",
                names.join(", then "),
                judged.take_overs,
                judged.verdict
            );
        }
        SlotVerdict {
            evidence,
            observed,
            terms,
            judged,
        }
    }

    /// Returns the events of the consumers' topic.
    pub fn consumed_events(&self) -> Vec<Expected> {
        let rows = self.scene.sql.rows(&format!(
            "SELECT event_id, aggregate_type FROM {ALL_ROWS} WHERE aggregate_type IN ('{WIDE}', '{TWIN}')"
        ));
        let types: HashMap<_, _> = rows
            .iter()
            .filter_map(|row| row[0].as_ref().zip(row[1].as_ref()))
            .collect();
        // Only a slot without shards has gaps.
        let (evidence, slot) = (&self.groups[0], &self.slots[0]);
        let events = evidence.committed.iter().filter_map(|event| {
            Some(Expected {
                aggregate_type: (*types.get(&event.id)?).clone(),
                is_owed: evidence.is_owed(event, &slot.observed.decoder.positions, &slot.gaps),
                event: event.clone(),
            })
        });
        events.collect()
    }

    /// Audits the slots that still exist.
    pub fn audit(&self, mix: Mix) {
        let last = self
            .slots
            .iter()
            .filter(|slot| self.successors(slot).next().is_none());
        let slots: Vec<_> = last
            .map(|slot| (&slot.walposts[0], self.evidence(&[slot])))
            .collect();
        audit::compare(self.scene, mix, &slots, self.history);
    }
}
