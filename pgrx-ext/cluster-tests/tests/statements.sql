-- Drawn programs for machine_tables.rs. Another session raises one number in a local table, in pgraft.kv and in a machine.
-- It does so in the middle of statements, and each read must find the same number in all three places.

CREATE EXTENSION dblink;
CREATE TABLE counter AS SELECT 0 AS n;
CREATE TABLE sink (n int);
CREATE TABLE watched (n int);
SELECT pgraft_kv_put('n', '0'), put('\x01' || int8send(2000), '\x00');

CREATE FUNCTION advance() RETURNS int LANGUAGE sql AS $$
    SELECT dblink_connect('other', format('host=%s port=%s user=postgres dbname=postgres',
        current_setting('unix_socket_directories'), current_setting('port'))) WHERE dblink_get_connections() IS NULL;
    SELECT n FROM dblink('other', $q$
        WITH new AS (UPDATE counter SET n = (n + 1) % 100 RETURNING n)
        SELECT n FROM new, pgraft_kv_put('n', n::text), put('\x01' || int8send(2000), set_byte('\x00', 0, n))
    $q$) AS it (n int)
$$;

CREATE FUNCTION same(here int, kv text, machine bigint) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
    ASSERT here = kv::int AND here = machine, format('the table has %s, kv %s, and the machine %s', here, kv, machine);
    RETURN 1;
END $$;
CREATE VIEW seen AS SELECT same(n, kv.value, wide.value) AS ok FROM counter, pgraft.kv, wide WHERE kv.key = 'n' AND wide.key = 2000;

DO $$
DECLARE
    kind text;
BEGIN
    FOREACH kind IN ARRAY '{stable,volatile}'::text[] LOOP
        EXECUTE format($f$
            CREATE FUNCTION sql_%1$s(divisor int = 1) RETURNS int %1$s LANGUAGE sql AS 'SELECT ok / divisor FROM seen';
            CREATE FUNCTION twice_%1$s() RETURNS int %1$s LANGUAGE plpgsql AS
                'BEGIN PERFORM ok FROM seen; PERFORM advance(); RETURN (TABLE seen); END';
            CREATE FUNCTION loop_%1$s() RETURNS int %1$s LANGUAGE plpgsql AS
                'DECLARE n int; BEGIN FOR n IN TABLE seen LOOP n := sql_stable(); END LOOP; RETURN n; END';
            CREATE FUNCTION catch_%1$s() RETURNS int %1$s LANGUAGE plpgsql AS
                'BEGIN RETURN sql_%1$s(0); EXCEPTION WHEN division_by_zero THEN RETURN sql_%1$s(); END';
            CREATE FUNCTION trigger_%1$s() RETURNS trigger %1$s LANGUAGE plpgsql AS 'BEGIN NEW.n := twice_%1$s(); RETURN NEW; END';
            CREATE TRIGGER before_%1$s BEFORE INSERT ON watched FOR EACH ROW EXECUTE FUNCTION trigger_%1$s();
            CREATE TRIGGER after_%1$s AFTER INSERT ON watched FOR EACH ROW EXECUTE FUNCTION trigger_%1$s();
        $f$, kind);
    END LOOP;
END $$;
CREATE FUNCTION sql_immutable() RETURNS int IMMUTABLE LANGUAGE sql AS 'TABLE seen';
CREATE FUNCTION unchanged() RETURNS int STABLE LANGUAGE plpgsql AS $$
DECLARE
    first int := (SELECT value FROM pgraft.kv WHERE key = 'n');
BEGIN
    PERFORM advance();
    RETURN (SELECT same(first, value, first) FROM pgraft.kv WHERE key = 'n');
END $$;
CREATE PROCEDURE work(n int) LANGUAGE plpgsql AS 'BEGIN n := twice_stable() + catch_volatile(); END';

-- A statement takes its snapshot of pgraft at its first read, so each expression begins with one.
CREATE FUNCTION drawn_program() RETURNS text LANGUAGE sql AS $$
    SELECT replace(pick(ARRAY[
        'SELECT # FROM generate_series(1, 2)',
        'SELECT sql_immutable() + # + (TABLE seen)',
        'INSERT INTO sink SELECT # FROM generate_series(1, 2)',
        'WITH it AS (INSERT INTO sink SELECT #) SELECT #',
        'INSERT INTO watched SELECT #',
        'CREATE TEMP TABLE made AS SELECT #; DROP TABLE made',
        'EXPLAIN ANALYZE SELECT #',
        'CALL work(#)',
        'DO ''DECLARE n int; BEGIN n := #; COMMIT; n := #; ROLLBACK; n := #; END''',
        'BEGIN; SAVEPOINT it; SELECT #; ROLLBACK TO it; SELECT #; COMMIT',
        'BEGIN; DECLARE c CURSOR WITH HOLD FOR SELECT # FROM generate_series(1, 3); FETCH c; SELECT #; FETCH c; COMMIT; CLOSE c'
    ]), '#', 'sql_stable() + advance() + ' || string_agg(pick('{sql,twice,loop,catch}') || pick('{_stable(),_volatile()}'), ' + '))
    FROM generate_series(1, 3)
$$;

-- Reads, raises the number, and returns the id of its process.
CREATE FUNCTION step(n int) RETURNS int STABLE PARALLEL SAFE LANGUAGE plpgsql AS $$
BEGIN
    PERFORM ok FROM seen;
    PERFORM advance();
    RETURN pg_backend_pid();
END $$;
CREATE FUNCTION in_leader() RETURNS int STABLE PARALLEL RESTRICTED LANGUAGE sql AS 'TABLE seen';
CREATE TABLE spread WITH (parallel_workers = 2, fillfactor = 10) AS SELECT n, repeat('x', 1000) FROM generate_series(1, 4) n;
CREATE VIEW in_workers AS SELECT count(*) FROM spread WHERE step(n) <> current_setting('test.leader')::int;
CREATE FUNCTION nested() RETURNS bigint STABLE LANGUAGE plpgsql AS 'BEGIN RETURN (TABLE in_workers); END';

CREATE FUNCTION refuse(n int = 0) RETURNS int STABLE PARALLEL SAFE LANGUAGE plpgsql AS $$
BEGIN
    RAISE 'no' USING ERRCODE = 'PT401', DETAIL = 'd', HINT = 'h', TABLE = 't', CONSTRAINT = 'c';
END $$;
CREATE FUNCTION error_of(query text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    d text; h text; t text; c text; context text;
BEGIN
    EXECUTE query;
    RETURN 'none';
EXCEPTION WHEN OTHERS THEN
    GET STACKED DIAGNOSTICS d = PG_EXCEPTION_DETAIL, h = PG_EXCEPTION_HINT, t = TABLE_NAME, c = CONSTRAINT_NAME, context = PG_EXCEPTION_CONTEXT;
    RETURN concat_ws(' ', SQLSTATE, SQLERRM, d, h, t, c, ARRAY(SELECT (regexp_matches(context, 'function (\w+)', 'g'))[1]));
END $$;
-- The leader asks the node again and again, until the error of a worker arrives.
CREATE FUNCTION refuse_in_worker(n int) RETURNS int PARALLEL SAFE LANGUAGE plpgsql AS $$
BEGIN
    WHILE pg_backend_pid() = current_setting('test.leader')::int LOOP
        n := pgraft_kv_revision();
    END LOOP;
    RETURN refuse();
END $$;
