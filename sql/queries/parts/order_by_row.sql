-- Sorts dead letters by the order_by of their rows. The files that include this have holes, so its braces are doubled.
CASE WHEN order_by ~ '^(-?[0-9]{{1,38}}|[0-9]{{1,38}}[.][0-9]{{1,255}})$' THEN order_by::numeric END,
order_by COLLATE "C", life, position_lsn, position_ordinal
