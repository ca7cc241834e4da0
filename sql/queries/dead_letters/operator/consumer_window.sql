-- For a consumer: counts the selected dead letters by status, and names some of them, both as of one moment.
-- $13 those whose replay needs a decision come late, $14 the statuses that come first, or NULL to order by the first failure,
-- $15 newer ones come first, $16 offset, $17 how many, $18 the size up to which `members` names all of them
WITH selected AS MATERIALIZED (
  SELECT l.id, l.status, l.error_code, l.first_failed_at FROM (
    \include parts/consumer_dead_letters.sql
  ) l
  WHERE
    \include parts/selection.sql
)
\include parts/window.sql
