//! The columns of `walpost.consumer_version` that describe a key's last tombstone.

use tokio_postgres::{Error, Row};

use crate::consume::core::{
    table::{KeyedRecords, StoredVersions},
    tombstone::{StreamPlace, Tombstone},
};

/// The arrays that the statements take.
#[derive(Default)]
pub struct TombstoneArrays {
    pub versions: Vec<i64>,
    pub positions: Vec<Option<String>>,
    pub timelines: Vec<Option<i64>>,
}

impl<'a> FromIterator<&'a Tombstone> for TombstoneArrays {
    fn from_iter<I: IntoIterator<Item = &'a Tombstone>>(tombstones: I) -> Self {
        let mut arrays = TombstoneArrays::default();
        for Tombstone { version, place } in tombstones {
            arrays.versions.push(*version);
            arrays
                .positions
                .push(place.map(|it| it.position.to_string()));
            arrays.timelines.push(place.map(|it| it.timeline));
        }
        arrays
    }
}

/// Reads the columns `tombstone_version`, `tombstone_position` and `tombstone_timeline`, of which the last two are text.
pub fn from_row(row: &Row) -> Result<Option<Tombstone>, Error> {
    let Some(version) = row.try_get("tombstone_version")? else {
        return Ok(None);
    };
    let place = StreamPlace::parse(
        row.try_get("tombstone_position")?,
        row.try_get("tombstone_timeline")?,
    );
    Ok(Some(Tombstone { version, place }))
}

/// The parameter of `table/read_tombstones.sql` for some keys.
pub struct TombstoneNames<'a> {
    pub names: Vec<&'a [u8]>,
    /// For each name, the index of its key.
    keys: Vec<usize>,
}

impl<'a> TombstoneNames<'a> {
    pub fn of(keyed: &'a KeyedRecords<'_>) -> Self {
        let (keys, names) = keyed.tombstone_names().unzip();
        TombstoneNames { names, keys }
    }

    /// Adds the statement's rows to `stored`, which has an entry for each key.
    pub fn fill(&self, stored: &mut [StoredVersions], rows: &[Row]) -> Result<(), Error> {
        for row in rows {
            let key = self.keys[row.try_get::<_, i64>("number")? as usize - 1];
            if let Some(tombstone) = from_row(row)? {
                tombstone.raise(&mut stored[key].tombstone);
            }
        }
        Ok(())
    }
}
