-- The first four bytes of the SHA-256 of column key, as an integer.
('x' || pg_catalog.encode(pg_catalog.substr(pg_catalog.sha256(key), 1, 4), 'hex'))::bit(32)::integer
