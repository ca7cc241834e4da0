-- Begins the transaction of one read of an audit. Its settings end with it, because a pooler may share the session.
BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
SET LOCAL statement_timeout = 0;
SET LOCAL lock_timeout = '30s';
SET LOCAL jit = off
