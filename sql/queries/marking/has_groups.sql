-- The condition that several groups publish the table. It fills hole {has_groups}.
(SELECT count(DISTINCT s.group_name) > 1 FROM walpost.covered c JOIN walpost.slot s USING (slot) WHERE c.outbox = {outbox})
