-- The condition that a row was inserted after a call of walpost.quiet() in its transaction. A row of a table that the transaction
-- had written before may be an event, and does not meet it.
-- {calls}   see quiet_calls.sql
-- {writer}  the row's xmin, with all 64 bits
EXISTS (SELECT FROM ({calls}) quiet WHERE quiet.xid = {writer} AND tableoid <> ALL (quiet.written_before))
