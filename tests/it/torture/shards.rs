//! Runs with shards. One shard, which the seed chooses, meets all kinds of faults. The others run
//! beside it on the same servers and wires, and their processes are killed, stopped and frozen. Each
//! shard gets the whole verdict for its rows.

use std::collections::HashSet;

use walpost::config::Shard;

use super::{
    MEMORY,
    evidence::Evidence,
    faults::calm,
    keeper::Keeper,
    observer::{self, Observed},
};
use crate::harness::{Dice, Scene, Walpost};

/// Returns the name of a shard's slot and publication.
pub fn slot(scene: &Scene, shard: Option<Shard>) -> String {
    match shard {
        Some(shard) => format!(
            "{}_shard_{}_of_{}",
            scene.tag,
            shard.number(),
            shard.count()
        ),
        None => scene.tag.clone(),
    }
}

/// True of the slots that the publishers read, as SQL.
pub fn is_published(scene: &Scene) -> String {
    format!("slot_name ~ '^{}(_shard_[0-9]+_of_[0-9]+)?$'", scene.tag)
}

/// Returns the events that belong to other shards than that of this slot.
pub fn foreign_events(scene: &Scene, slot: &str) -> HashSet<String> {
    let Some(shard) = Shard::of_slot(slot) else {
        return HashSet::new();
    };
    let ids = scene.sql.column(&format!(
        "SELECT event_id::text FROM (SELECT event_id, aggregate_id FROM public.outbox UNION ALL SELECT event_id, aggregate_id FROM public.removed) r
         WHERE (hash_array(ARRAY[aggregate_id]) & 2147483647) % {} + 1 <> {}",
        shard.count(),
        shard.number()
    ));
    ids.into_iter().collect()
}

/// Gives the publishers a shard.
pub fn assign(walpost: &mut Walpost, shard: Option<Shard>) {
    if let Some(shard) = shard {
        walpost.set("postgres.shard", shard.to_string());
    }
}

/// One of the shards that run beside the chosen one.
pub struct Other<'a> {
    keeper: Keeper<'a>,
    observed: Observed,
    walposts: &'a [Walpost],
}

type Part<'a> = Box<dyn FnOnce(Dice) + Send + 'a>;

impl<'a> Other<'a> {
    pub fn new(mut keeper: Keeper<'a>, shard: Option<Shard>, walposts: &'a [Walpost]) -> Self {
        keeper.slot = slot(keeper.scene, shard);
        for publisher in &mut keeper.publishers {
            publisher.name = format!("other shard's {}", publisher.name);
        }
        Other {
            observed: Observed::of(keeper.scene, &keeper.slot, keeper.slot.clone()),
            keeper,
            walposts,
        }
    }

    /// Returns the threads that act and observe until the run is over.
    pub fn parts(&mut self) -> [Part<'_>; 3] {
        let keeper = &mut self.keeper;
        let (scene, history, slot) = (keeper.scene, keeper.history, keeper.slot.clone());
        let (samples, decoder) = (&mut self.observed.samples, &mut self.observed.decoder);
        [
            Box::new(move |mut dice| {
                keeper.start_all();
                let mut acts = false;
                while calm(history, &mut dice, &mut acts) {
                    let victim = keeper.victim(&mut dice);
                    keeper.harm(victim, &mut dice);
                }
            }),
            Box::new(move |_| observer::sample(scene, &slot, history, samples)),
            Box::new(move |_| decoder.follow(history)),
        ]
    }

    pub fn drain(&mut self) {
        let (scene, history) = (self.keeper.scene, self.keeper.history);
        self.observed.drain(scene, &mut self.keeper, history);
    }

    /// Stops the publishers, judges the shard's rows, and prints its figures.
    pub fn finish(mut self) {
        self.drain();
        self.keeper.wait_roles();
        self.keeper.stop_drained();
        self.observed.decoder.finish();
        let Keeper {
            scene,
            brokers,
            history,
            slot,
            ended,
            peak,
            ..
        } = self.keeper;
        if peak > MEMORY {
            let text = format!("a process of {slot} had {} MiB resident", peak >> 20);
            history.found("memory", None, text);
        }
        let evidence = Evidence::gather(scene, brokers).without(&foreign_events(scene, &slot));
        let terms = brokers.terms(scene, self.walposts);
        let verdict = evidence.judge(&self.observed, history, &terms, &[]).verdict;
        for ended in &ended {
            if let Some(text) = terms.left_behind(ended, &evidence.arrived) {
                history.found("left behind", Some(ended.at / 1_000), text);
            }
        }
        if verdict.committed == 0 {
            history.found("harness", None, format!("{slot} has no rows"));
        }
        println!(
            "  {slot}: {} committed, {} received, {} repeated, {} take-overs",
            verdict.committed,
            verdict.arrived,
            verdict.repeats,
            terms.take_overs()
        );
    }
}
