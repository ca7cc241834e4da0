-- Version 9 of schema walpost: room for the row versions of a consumer's position.

-- Under an old snapshot, a row that leaves its full page checks all its earlier index entries. With few rows in a page,
-- each leaves it far less often.
ALTER TABLE walpost.consumer_position SET (fillfactor = 10);
