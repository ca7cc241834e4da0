-- Deletes the applied versions of all keys.
-- $1 consumer
DELETE FROM walpost.consumer_version WHERE consumer = $1
