-- Takes the lock of a write early, so that the table's columns stay as the transaction has read them.
-- The table's quoted name replaces the word in braces.
LOCK TABLE ONLY {table} IN ROW EXCLUSIVE MODE
