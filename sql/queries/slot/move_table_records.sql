-- Moves a slot's records of a table to another name. They replace those that have that name.
DELETE FROM walpost.covered WHERE slot = {slot} AND outbox = {to}
  AND EXISTS (SELECT FROM walpost.covered WHERE slot = {slot} AND outbox = {from});
UPDATE walpost.covered SET outbox = {to} WHERE slot = {slot} AND outbox = {from};

DELETE FROM walpost.backfill WHERE slot = {slot} AND outbox = {to}
  AND EXISTS (SELECT FROM walpost.backfill WHERE slot = {slot} AND outbox = {from});
UPDATE walpost.backfill SET outbox = {to} WHERE slot = {slot} AND outbox = {from};

DELETE FROM walpost.cleanup WHERE outbox = {to} AND EXISTS (SELECT FROM walpost.cleanup WHERE outbox = {from});
UPDATE walpost.cleanup SET outbox = {to} WHERE outbox = {from}
