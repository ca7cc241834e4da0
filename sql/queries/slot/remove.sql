-- Deletes all that is recorded of a slot, except its dead letters.
WITH timeline AS (DELETE FROM walpost.timeline WHERE slot = :'slot'),
  backfill AS (DELETE FROM walpost.backfill WHERE slot = :'slot'),
  passed AS (DELETE FROM walpost.passed WHERE slot = :'slot'),
  covered AS (DELETE FROM walpost.covered WHERE slot = :'slot')
DELETE FROM walpost.slot WHERE slot = :'slot'
