-- Version 2 of schema walpost: consumers.

-- Type walpost.event stays as it is: running consumers, and functions of users, make its values from eight fields.

ALTER TABLE walpost.inbox ADD key_hash integer;
COMMENT ON COLUMN walpost.inbox.key_hash IS 'of the record''s key, to tell another event with this id from a repeat; NULL: no key, or not known';

ALTER TABLE walpost.consumer_dead_letter ADD halt_reason text;
COMMENT ON COLUMN walpost.consumer_dead_letter.halt_reason IS 'dead_letters.guard stopped the consumer here; it does not start until this dead letter is replayed or ignored';

-- A dead letter that only an operator can end is dead.
UPDATE walpost.consumer_dead_letter SET status = 'dead' WHERE status = 'pending' AND next_retry_at IS NULL;
