-- Records the scope that a table with versions takes, unless one is recorded, and returns that.
-- $1 consumer, $2 scope
INSERT INTO walpost.consumer_scope AS s (consumer, plain_scope) VALUES ($1, $2)
ON CONFLICT (consumer) DO UPDATE SET plain_scope = coalesce(s.plain_scope, $2) RETURNING plain_scope AS scope
