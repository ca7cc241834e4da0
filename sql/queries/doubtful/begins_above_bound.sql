-- Compares two values as column order_by would, and reads no row. It fails if the bound is of another type.
-- {table}, {order_by}  the table and that column
-- {first}              the lowest value that a read has, or NULL
-- {above}              the bound
SELECT ({first} > coalesce((SELECT {order_by} FROM {table} LIMIT 0), {above})) IS TRUE AS begins_above
