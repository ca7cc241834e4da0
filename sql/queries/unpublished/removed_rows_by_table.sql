-- Reads how many rows clean-up has removed from each table.
SELECT outbox, removed_rows FROM walpost.cleanup
