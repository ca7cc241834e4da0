-- Undoes lock.sql for all tables of the session.
SELECT pg_catalog.pg_advisory_unlock_all();
SET idle_session_timeout = 0
