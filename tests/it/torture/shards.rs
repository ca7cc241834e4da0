//! Runs with several slots. One shard, which the seed chooses, meets all kinds of faults. The others, and a second group,
//! run beside it on the same servers and wires, and their processes are killed, stopped and frozen.

use std::{
    collections::HashSet,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use walpost::config::Shard;

use super::{faults::calm, guard, keeper::Keeper, kinds::Kinds, mix::Feature};
use crate::harness::{Dice, Scene, Walpost, postgres::Cluster};

/// The name of the second group, and the end of the names of its slot and its only topic.
pub const COPY: &str = "copy";

/// What one slot publishes.
#[derive(Clone, Copy, PartialEq)]
pub enum Share {
    /// A shard that the run begins with, or all rows.
    First(Option<Shard>),
    SecondGroup,
    /// A shard after the change of their number.
    Next(Option<Shard>),
}

impl Share {
    /// Returns those of a run in the order of the variants, beginning with the chosen shard.
    pub fn all(kinds: Kinds) -> Vec<Share> {
        let shards = |count| (1..=count).map(move |number| Shard::new(number, count));
        let others =
            shards(kinds.shard.map_or(1, Shard::count)).filter(|shard| *shard != kinds.shard);
        let mut all = vec![Share::First(kinds.shard)];
        all.extend(others.map(Share::First));
        all.extend(kinds.mix.has(Feature::Groups).then_some(Share::SecondGroup));
        all.extend(shards(kinds.next_count.unwrap_or(0)).map(Share::Next));
        all
    }

    pub fn is_first(self) -> bool {
        matches!(self, Share::First(_))
    }

    pub fn is_next(self) -> bool {
        matches!(self, Share::Next(_))
    }

    pub fn slot(self, scene: &Scene) -> String {
        match self {
            Share::First(shard) | Share::Next(shard) => slot(scene, shard),
            Share::SecondGroup => format!("{}_{COPY}", scene.tag),
        }
    }

    pub fn assign(self, scene: &Scene, walpost: &mut Walpost) {
        match self {
            Share::First(None) | Share::Next(None) => walpost,
            Share::First(Some(shard)) | Share::Next(Some(shard)) => {
                walpost.set("postgres.shard", shard.to_string())
            }
            Share::SecondGroup => walpost
                .unset("postgres.shard")
                .set("postgres.group", COPY)
                .set("postgres.slot", self.slot(scene))
                .set("postgres.publication", self.slot(scene))
                .set("outbox.topic", scene.topic(COPY))
                .set("cleanup.mode", "none"),
        };
    }
}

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
    format!(
        "slot_name ~ '^{}(_shard_[0-9]+_of_[0-9]+|_{COPY})?$'",
        scene.tag
    )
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

/// Runs a set of shards for this time, or until the run is over. The first one meets all kinds of faults.
pub fn keep(
    keepers: &mut [Keeper],
    time: Option<Duration>,
    cluster: &Mutex<Cluster>,
    mut dice: Dice,
) {
    for keeper in &mut *keepers {
        keeper.until = time.map(|time| Instant::now() + time);
    }
    let (chosen, others) = keepers.split_first_mut().expect("a shard");
    thread::scope(|threads| {
        for keeper in others {
            let dice = dice.fork();
            threads.spawn(|| guard(keeper.history, || keep_other(keeper, dice)));
        }
        guard(chosen.history, || chosen.keep(cluster, dice));
    });
}

/// Runs the publishers of a slot that was not chosen.
pub fn keep_other(keeper: &mut Keeper, mut dice: Dice) {
    keeper.start_all();
    let mut acts = false;
    while calm(keeper.history, &mut dice, &mut acts) {
        if keeper.is_time_up() {
            return keeper.history.acts(false);
        }
        let victim = keeper.victim(&mut dice);
        keeper.harm(victim, &mut dice);
    }
}
