//! What beside faults of servers, wires and processes is done; each kind can be left out.

use walpost::config::Shard;

use super::{
    layout::Layout,
    mix::{self, Feature, Mix},
    occasion::Occasion,
    setting,
};
use crate::harness::load::Kind;

#[derive(Clone, Copy, Debug)]
pub struct Kinds {
    /// Servers and wires are killed, frozen, cut and slowed down.
    pub servers: bool,
    /// A second publisher always runs, and either may be hit.
    pub take_overs: bool,
    /// The slot is dropped, made anew, moved or invalidated.
    pub slot_loss: bool,
    /// The table is taken out of the publication and put back.
    pub publication: bool,
    /// The table has another name for a while, or a column another type.
    pub schema: bool,
    /// Rows that cannot be published become dead letters, and operators act on them at random.
    pub poison: bool,
    /// Operators' commands precede each fault of publishers, slot, publication and table.
    pub commands: bool,
    /// The publication is `FOR ALL TABLES`, so the stream has walpost's own tables, too.
    pub all_tables: bool,
    /// The publishers recover a slot that the server has lost, and pause instead of exiting.
    pub auto_recover: bool,
    /// A second application, with a slot of its own, has its table copied by a consumer.
    pub projection: bool,
    /// Nothing else happens.
    pub occasion: Option<Occasion>,
    pub layout: Layout,
    /// The shard that meets all kinds of faults; `None`: the run has no shards.
    pub shard: Option<Shard>,
    /// The number of shards in the second half of the run, if it changes.
    pub next_count: Option<u8>,
    pub mix: Mix,
}

impl Kinds {
    /// For calm.
    pub fn none() -> Kinds {
        Kinds {
            servers: false,
            take_overs: false,
            slot_loss: false,
            publication: false,
            schema: false,
            poison: false,
            commands: false,
            all_tables: false,
            projection: false,
            auto_recover: false,
            occasion: None,
            layout: Layout::OneTable,
            shard: None,
            next_count: None,
            mix: Mix::NONE,
        }
    }

    /// All but those that `TORTURE_WITHOUT` names, with commas between.
    pub fn wanted(seed: u64) -> Kinds {
        let text = std::env::var("TORTURE_WITHOUT").unwrap_or_default();
        let left_out: Vec<&str> = text.split(',').filter(|name| !name.is_empty()).collect();
        let names = [
            "servers",
            "take-overs",
            "slot-loss",
            "publication",
            "schema",
            "poison",
        ];
        for name in &left_out {
            assert!(names.contains(name), "{name:?} is none of {names:?}");
        }
        let mix = if setting("TORTURE_MIX", 0) > 0 {
            Mix::of(seed)
        } else {
            Mix::NONE
        };
        let [servers, take_overs, slot_loss, publication, schema, poison] =
            names.map(|name| !left_out.contains(&name) && !mix.leaves_out(name));
        let layout = match Layout::of(seed) {
            Layout::TwoTables if mix.leaves_out(mix::TWO_TABLES) => Layout::OneTable,
            layout => layout,
        };
        let commands = setting("TORTURE_COMMANDS", 0) > 0;
        // Such a publication would give the rows of the two tables their parent's name.
        let all_tables = commands && seed.is_multiple_of(4) && layout != Layout::TwoTables;
        // From 19 on walpost refuses it.
        let all_tables = all_tables && setting("WALPOST_TEST_PG_VERSION", 15) < 19;
        let count = if mix.has(Feature::Shards) {
            2
        } else {
            setting("TORTURE_SHARDS", 1)
        };
        let next_count = if count == 1 {
            2
        } else {
            [1, 3][(seed / 2 % 2) as usize]
        };
        let shard = Shard::new((seed % count + 1) as u8, count as u8);
        // A shard needs a row filter.
        let all_tables = all_tables && shard.is_none();
        Kinds {
            servers,
            take_overs,
            slot_loss,
            // No table can leave it.
            publication: publication && !all_tables && shard.is_none(),
            // Only one shard's keeper would know that the table has another name.
            schema: schema && shard.is_none(),
            poison,
            commands,
            all_tables,
            projection: setting("TORTURE_CONSUME", 0) > 0,
            auto_recover: false,
            occasion: None,
            layout,
            shard,
            next_count: mix.has(Feature::Renumbering).then_some(next_count),
            mix,
        }
    }

    pub fn has_one_slot(self) -> bool {
        self.shard.is_none() && !self.mix.leaves_out(mix::SINGLE_SLOT_FAULTS)
    }

    /// A limit on the WAL that the server keeps applies to all slots.
    pub fn may_invalidate_slot(self) -> bool {
        self.has_one_slot() && !self.projection
    }

    pub fn only_gaps(self) -> bool {
        self.occasion == Some(Occasion::Gaps)
    }

    /// Writers add rows that cannot be published, and operators act on the letters. They would ignore an occasion's letter.
    pub fn random_poison(self) -> bool {
        self.poison && self.occasion.is_none()
    }

    /// Without those that are left out.
    pub fn of(self, all: &[Kind]) -> Vec<Kind> {
        let is_wanted = |kind: &&Kind| match kind {
            Kind::Alter => self.schema,
            Kind::Poison => self.random_poison(),
            Kind::Keyless => !self.mix.leaves_out(mix::KEYLESS_ROWS),
            _ => true,
        };
        all.iter().filter(is_wanted).copied().collect()
    }
}
