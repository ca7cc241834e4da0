-- Ends a call of the handler, which began with savepoint walpost, by checking deferred constraints. At the commit
-- their error would not show which event caused it. The check is rolled back, because only that gives each
-- constraint its own mode again for the next event.
SAVEPOINT walpost_check; SET CONSTRAINTS ALL IMMEDIATE;
ROLLBACK TO SAVEPOINT walpost_check; RELEASE SAVEPOINT walpost
