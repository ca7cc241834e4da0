//! The `walpost` schema: its version and the statements that bring it there.

use crate::{
    base::{
        error::{Exit, Stop},
        fix::{Fix, FixId},
    },
    stop,
};

/// Each version has one entry, and `MIGRATIONS[0]` creates version 1. An entry that was released
/// never changes.
pub const MIGRATIONS: &[&str] = &[
    include_str!("../../sql/migrations/01-schema.sql"),
    include_str!("../../sql/migrations/02-cleanup-and-consumers.sql"),
    include_str!("../../sql/migrations/03-idempotency.sql"),
    include_str!("../../sql/migrations/04-shards.sql"),
    include_str!("../../sql/migrations/05-groups.sql"),
    include_str!("../../sql/migrations/06-origins.sql"),
    include_str!("../../sql/migrations/07-recovery.sql"),
    include_str!("../../sql/migrations/08-resend.sql"),
    include_str!("../../sql/migrations/09-event-ids.sql"),
    include_str!("../../sql/migrations/10-safe-defaults.sql"),
    include_str!("../../sql/migrations/11-unattended.sql"),
    include_str!("../../sql/migrations/12-recorded-facts.sql"),
];

/// Upgrades a schema of [`OLDER_6`]. The first migration takes the place of `{version_1}`.
const FROM_OLDER_6: &str = include_str!("../../sql/migrations/01-from-old-6.sql");

/// The version that this binary works with.
pub const VERSION: i32 = MIGRATIONS.len() as i32;

/// The version of release 0.10.0. The last migration admits no binary that was built for an older one.
pub const OLDEST_ADMITTED: i32 = 11;

/// The one released version of the older numbering, which had no column `readable_from`. [`version`]
/// returns versions of that numbering as negative numbers, so that they come before version 1.
pub const OLDER_6: i32 = -6;

/// The schema's version, as SQL. A newer one that this binary can work with counts as its own: a publisher goes on
/// while `walpost init` of a newer version migrates the schema, and an older binary can be put back.
pub fn version() -> String {
    format!(
        "SELECT CASE WHEN j -> 'readable_from' IS NULL THEN -version
           WHEN {VERSION} BETWEEN coalesce((j ->> 'readable_from')::int, version) AND version THEN {VERSION} ELSE version END
         FROM walpost.meta m, pg_catalog.to_jsonb(m) j"
    )
}

/// Returns a version as messages name it.
pub fn name(version: i32) -> String {
    if version < 0 {
        format!("version {} of the older numbering", -version)
    } else {
        format!("version {version}")
    }
}

/// Returns whether [`migration`] leads from this version to ours, or it is ours.
pub fn can_migrate(found: i32) -> bool {
    found == OLDER_6 || (0..=VERSION).contains(&found)
}

/// Fails unless the schema has our version. Only `init` goes on with another one.
pub fn check(found: i32, database: &str) -> Result<(), Stop> {
    if found == VERSION {
        return Ok(());
    }
    let what = if can_migrate(found) {
        Fix::steps(FixId::Migrate)
            .text("run ")
            .walpost("init")
            .text(", which migrates it")
    } else if found > VERSION {
        "use a newer walpost".into()
    } else {
        "no release had that version; publish its dead letters with the build that made it, then `DROP SCHEMA walpost CASCADE` and \
         `walpost init`, which keeps the slot".into()
    };
    Err(stop!(
        Exit::Usage,
        "schema walpost in database {database} has {}, this walpost works with version {VERSION}",
        name(found)
    )
    .with_fix(": ", what))
}

/// Returns the `statements` that bring an existing schema to `version`, with the steps before and after them.
pub fn upgrade(version: usize, statements: &str) -> String {
    format!(
        include_str!("../../sql/templates/migration.sql"),
        version = version,
        statements = statements
    )
}

/// Returns the one transaction that brings schema `walpost` from a version (0: none) to the last one of
/// `migrations`. `exists`: the schema is there, perhaps empty. [`can_migrate`] must hold for `from`.
pub fn migration(migrations: &[&str], from: i32, exists: bool) -> String {
    let pending = |done: usize| migrations[done..].join("\n");
    let version = migrations.len();
    let upgrade = |statements: String| upgrade(version, &statements);
    let schema = if exists {
        ""
    } else {
        "CREATE SCHEMA walpost;\n"
    };
    let statements = match from {
        0 => format!(
            "{schema}{}\nINSERT INTO walpost.meta (version) VALUES ({version});",
            pending(0)
        ),
        OLDER_6 => upgrade(from_older_6() + &pending(1)),
        _ => upgrade(pending(from as usize)),
    };
    format!("BEGIN;\n{statements}\nCOMMIT;")
}

/// Version 1 is released, so these replacements find the same statements for good.
fn from_older_6() -> String {
    let version_1 = [
        ("CREATE TABLE ", "CREATE TABLE IF NOT EXISTS "),
        ("CREATE INDEX ", "CREATE INDEX IF NOT EXISTS "),
        ("CREATE UNIQUE INDEX ", "CREATE UNIQUE INDEX IF NOT EXISTS "),
        ("CREATE FUNCTION ", "CREATE OR REPLACE FUNCTION "),
        (
            "REVOKE ALL ON ALL FUNCTIONS IN SCHEMA walpost FROM PUBLIC;",
            "",
        ),
    ]
    .into_iter()
    .fold(MIGRATIONS[0].to_owned(), |text, (from, to)| {
        text.replace(from, to)
    });
    FROM_OLDER_6.replace("{version_1}", &version_1)
}

#[cfg(test)]
mod tests {
    use openssl::sha::sha256;

    use super::*;

    /// Each number is the start of a text's SHA-256. Append one when a version is released.
    #[test]
    fn released_versions_never_change() {
        let hash = |text: &str| u32::from_be_bytes(*sha256(text.as_bytes()).first_chunk().unwrap());
        let released = [
            0x00055910, 0x682c487c, 0xd31bb08f, 0xf81bcb95, 0x6f76173c, 0xeb5bc94d, 0xf72e7a6d,
            0xb388ae37, 0x6838b459, 0x20708012, 0xc452de6d,
        ];
        for (text, pinned) in MIGRATIONS.iter().zip(released) {
            assert_eq!(hash(text), pinned, "{text:.80}");
        }
        assert_eq!(hash(FROM_OLDER_6), 0xde36f06e);
    }

    #[test]
    fn the_statements_are_understood_in_every_encoding() {
        assert!(migration(MIGRATIONS, OLDER_6, true).is_ascii());
    }

    #[test]
    fn each_other_version_gets_the_advice_that_helps() {
        for (found, advice) in [
            (1, "has version 1, this walpost"),
            (OLDER_6, "version 6 of the older numbering"),
            (OLDER_6, "run `walpost init`, which migrates it"),
            (-5, "no release had that version"),
            (VERSION + 1, "use a newer walpost"),
        ] {
            let text = check(found, "app").expect_err("not ours").to_string();
            assert!(text.contains(advice), "{text}");
        }
    }
}
