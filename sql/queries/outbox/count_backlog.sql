-- Counts the unsent rows that a relay has left, and those that are or may be overtaken. sent/backlog.rs has the terms.
-- {table}, {order_by}  the table and its column
-- {key}, {topic}       a row's key and topic as text. Rows whose topics may be equal have the same text
-- {unsent}             key `unsent`
-- {is_unsent}          whether a row is an event of this shard for which that key is true or NULL
-- {is_sent}            whether it is one for which the key is false
-- {is_old}             whether its time is long ago, or unknown
-- {examples}           how many rows of each kind are named
WITH unsent AS MATERIALIZED (
  SELECT {order_by} AS n, {key} AS key, {topic} AS topic, ({unsent}) IS NULL AS is_undecided, {is_old} AS is_old
  FROM {table} WHERE {is_unsent}
), later_sent AS (
  SELECT * FROM (SELECT {order_by} AS n, {key} AS key, {topic} AS topic FROM {table} WHERE {is_sent}) AS s
  WHERE s.n > (SELECT u.n FROM unsent u ORDER BY 1 LIMIT 1) AND s.key IN (SELECT u.key FROM unsent u)
), compared AS (
  SELECT n, key, is_sent, is_old,
    bool_or(is_sent) OVER (PARTITION BY key, topic ORDER BY n DESC GROUPS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS has_later
  FROM (SELECT n, key, topic, is_old, false AS is_sent FROM unsent UNION ALL SELECT *, false, true FROM later_sent) AS of_keys
), doubtful AS MATERIALIZED (
  SELECT r.n, r.has_later IS TRUE AS is_certain FROM compared r
  WHERE NOT r.is_sent AND CASE
    WHEN r.has_later THEN true
    -- Only this case reads the table again.
    WHEN r.is_old AND r.key IS NOT NULL THEN (r.n >= (
      -- A delete job spares an old row that was sent late, which would vouch for all rows after it. So the first percent is skipped.
      SELECT {order_by} FROM {table} WHERE {is_sent}
      ORDER BY 1 OFFSET (SELECT count(*) / 100 FROM {table} WHERE {is_sent}) LIMIT 1)) IS NOT TRUE
  END
)
SELECT (SELECT count(*) FROM unsent) AS unsent, (SELECT count(*) FROM unsent WHERE is_undecided) AS undecided,
  (SELECT count(*) FROM doubtful WHERE is_certain) AS certain,
  array_to_string(ARRAY(SELECT n FROM doubtful WHERE is_certain ORDER BY 1 LIMIT {examples}), ', ', 'NULL') AS certain_examples,
  (SELECT count(*) FROM doubtful WHERE NOT is_certain) AS possible,
  array_to_string(ARRAY(SELECT n FROM doubtful WHERE NOT is_certain ORDER BY 1 LIMIT {examples}), ', ', 'NULL') AS possible_examples
