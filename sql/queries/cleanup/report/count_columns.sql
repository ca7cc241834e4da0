-- The select list that count_verdicts.sql needs of each row of the outbox table.
--
-- {meets_where}   key `where` of the configuration; true without that key
-- {meets_unsent}  whether key `unsent` is true or NULL; false without that key
-- {order_text}    the row's order_by as text, or NULL without that column
-- {id_text}       the row's event id as text, or NULL without that column
tableoid AS partition, xmin AS written_by, {meets_where} AS is_event, {meets_unsent} AS may_be_unsent, {order_text} AS order_text,
-- The id may be a path into JSON, which a row that is no event need not have.
CASE WHEN {meets_where} THEN {id_text} END AS id_text
