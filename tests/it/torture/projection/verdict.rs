//! Compares the values of `public.copy` with those of `public.source`, at rest.
//!
//! | a key's newest event | the copy |
//! |---|---|
//! | A tombstone | has no row |
//! | A good state above the versions of the key's tombstones | has that state, whatever dead letters the key has |
//! | A bad state, or one whose restarted version is not above them | has that state, or the key has an open dead letter |

use std::collections::BTreeMap;

use crate::{harness::sql::Sql, torture::letters::OPEN};

/// So many keys of a kind of violation are shown with their events.
const SHOWN: usize = 3;

/// Returns each kind of violation, with the number of its keys and some examples.
pub fn judge(sql: &Sql) -> Vec<(String, String)> {
    let wrong_rows = sql.rows(&format!(
        "SELECT CASE WHEN s.key IS NULL THEN 'a row without a source'
             WHEN s.is_deleted THEN 'a deleted key has a row'
             WHEN s.is_bad THEN 'a bad state has no dead letter'
             WHEN s.version <= s.highest_tombstone THEN 'a restarted version has no dead letter'
             ELSE 'a row lacks its newest state' END,
           format(E'key %s has row %s\\n    events: %s\\n    dead letters: %s', k, coalesce(c::text, 'none'),
             (SELECT string_agg(format('row %s, version %s, %s', seq, aggregate_version, coalesce(payload->>'total', 'tombstone')), '; ' ORDER BY seq)
              FROM public.outbox WHERE aggregate_id = k),
             (SELECT string_agg(concat_ws(' ', 'version', header->>1, status, error_code), '; ' ORDER BY id)
              FROM walpost.consumer_dead_letter d LEFT JOIN jsonb_array_elements(d.headers) header ON header->>0 = 'aggregate_version'
              WHERE d.key = convert_to(k, 'UTF8')))
         FROM public.source s FULL JOIN public.copy c ON c.key = s.key, coalesce(s.key, c.key) AS k
         WHERE CASE WHEN s.key IS NULL OR s.is_deleted THEN c.key IS NOT NULL
           ELSE (c.version, c.total, c.note) IS DISTINCT FROM (s.version, s.total, s.note)
             AND NOT ((s.is_bad OR s.version <= s.highest_tombstone)
               AND EXISTS (SELECT FROM walpost.consumer_dead_letter d WHERE d.key = convert_to(k, 'UTF8') AND {OPEN})) END
         ORDER BY k"
    ));
    let mut by_kind = BTreeMap::<String, Vec<String>>::new();
    for row in wrong_rows {
        let [kind, story] = <[_; 2]>::try_from(row)
            .expect("two columns")
            .map(Option::unwrap_or_default);
        by_kind.entry(kind).or_default().push(story);
    }
    let violation = |(kind, stories): (String, Vec<String>)| {
        let shown = stories[..stories.len().min(SHOWN)].join("\n  ");
        (kind, format!("{} keys, such as\n  {shown}", stories.len()))
    };
    by_kind.into_iter().map(violation).collect()
}

/// Returns how often each case occurred, in one line.
pub fn figures(sql: &Sql) -> String {
    let figures = sql.value(
        "SELECT format('%s events of %s keys, of which %s are deleted, %s returned above their tombstones and %s did not pass them, ' ||
             '%s were corrected and %s are bad; dead letters: %s',
           (SELECT count(*) FROM public.outbox), count(*), count(*) FILTER (WHERE is_deleted),
           count(*) FILTER (WHERE NOT is_deleted AND highest_tombstone > 0 AND version > highest_tombstone),
           count(*) FILTER (WHERE NOT is_deleted AND version <= highest_tombstone),
           count(*) FILTER (WHERE was_bad AND NOT is_bad AND NOT is_deleted), count(*) FILTER (WHERE is_bad),
           (SELECT coalesce(string_agg(counted, ', '), 'none') FROM (SELECT concat_ws(' ', count(*), status, error_code) AS counted
              FROM walpost.consumer_dead_letter GROUP BY status, error_code ORDER BY status, error_code) letters))
         FROM public.source",
    );
    figures.expect("one row")
}
