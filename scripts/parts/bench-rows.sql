-- Reads the table of a machine with :rows rows in several ways, for scripts/parts/bench-rows.
\set ON_ERROR_STOP
\set module `base64 --wrap=0 :'file'`
SELECT FROM pgraft_machine_install('bench-rows', decode(:'module', 'base64'), limits => '{"share_fuel": 1000000000000}');
SELECT FROM generate_series(0, :rows - 1, 10000) n, pgraft_call('bench-rows', jsonb_build_array(n, n + 10000));
BEGIN;
CREATE SCHEMA bench_rows;
IMPORT FOREIGN SCHEMA "bench-rows" FROM SERVER pgraft_machines INTO bench_rows;
CREATE TEMP TABLE orders AS SELECT 'item' || to_char(n * (:rows / 1000), 'FM00000000') AS key FROM generate_series(0, 999) n;
CREATE FUNCTION pg_temp.ms(query text) RETURNS numeric LANGUAGE plpgsql AS $$
DECLARE
    begun timestamptz := clock_timestamp();
BEGIN
    EXECUTE query;
    RETURN round(1000 * extract(epoch FROM clock_timestamp() - begun), 1);
END $$;
SELECT format('  %s: %s ms', name, percentile_disc(0.5) WITHIN GROUP (ORDER BY pg_temp.ms(query))) FROM (VALUES
    ('one key', 101, $$SELECT * FROM bench_rows.amounts WHERE key = 'item00001234'$$),
    ('a prefix of 1,000 keys', 21, $$SELECT * FROM bench_rows.amounts WHERE key ^@ 'item00001'$$),
    ('a join with 1,000 keys', 11, 'SELECT * FROM orders JOIN bench_rows.amounts USING (key)'),
    ('all rows', 1, 'SELECT max(key), sum(value) FROM bench_rows.amounts'),
    ('one key with pgraft_machine_rows', 1, $$SELECT * FROM pgraft_machine_rows('bench-rows') WHERE key = '"item00001234"'$$)
) cases (name, times, query), generate_series(1, times) GROUP BY name;
ROLLBACK;
SELECT FROM pgraft_machine_remove('bench-rows');
