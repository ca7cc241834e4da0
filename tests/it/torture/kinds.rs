//! What beside faults of servers, wires and processes is done; each kind can be left out.

use walpost::config::Shard;

use super::{layout::Layout, occasion::Occasion, setting};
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
    /// Nothing else happens.
    pub occasion: Option<Occasion>,
    pub layout: Layout,
    /// The shard that meets all kinds of faults; `None`: the run has no shards.
    pub shard: Option<Shard>,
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
            occasion: None,
            layout: Layout::OneTable,
            shard: None,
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
        let [servers, take_overs, slot_loss, publication, schema, poison] =
            names.map(|name| !left_out.contains(&name));
        let layout = Layout::of(seed);
        let commands = setting("TORTURE_COMMANDS", 0) > 0;
        // Such a publication would give the rows of the two tables their parent's name.
        let all_tables = commands && seed.is_multiple_of(4) && layout != Layout::TwoTables;
        // From 19 on walpost refuses it.
        let all_tables = all_tables && setting("WALPOST_TEST_PG_VERSION", 15) < 19;
        let count = setting("TORTURE_SHARDS", 1);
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
            occasion: None,
            layout,
            shard,
        }
    }

    /// Returns the shards that run beside the chosen one.
    pub fn other_shards(self) -> impl Iterator<Item = Option<Shard>> {
        let all = self.shard.into_iter().flat_map(Shard::all).map(Some);
        all.filter(move |shard| *shard != self.shard)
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
            _ => true,
        };
        all.iter().filter(is_wanted).copied().collect()
    }
}
