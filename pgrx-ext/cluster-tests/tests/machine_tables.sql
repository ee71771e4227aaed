-- Rows for machine_tables.rs, and its comparison of foreign tables with ordinary copies.

-- A command of the test's module is a list of these.
CREATE FUNCTION pair(key bytea, value bytea) RETURNS bytea LANGUAGE sql
RETURN int2send(length(key)::int2) || int2send(length(value)::int2) || key || value;
CREATE FUNCTION put(key bytea, value bytea) RETURNS bytea LANGUAGE sql RETURN pgraft_call('m', pair(key, value));
CREATE FUNCTION i64key(n bigint) RETURNS bytea LANGUAGE sql RETURN int8send(n # (1::bigint << 63));
CREATE FUNCTION key_string(t text) RETURNS bytea LANGUAGE sql RETURN convert_to(t, 'UTF8') || '\x0001'::bytea;

SELECT pgraft_call('m', string_agg(pair('\x01' || int8send(n), '\x07'), '')) FROM generate_series(-2, 2997) n;
SELECT pgraft_call('m', string_agg(pair('\x02' || key_string(t) || i64key(n) || boolsend(b), ''), ''))
FROM unnest('{"",a,ab,b,é}'::text[]) t, unnest('{t,f}'::bool[]) b,
    unnest('{-9223372036854775808,-256,-1,0,1,2,255,256,9223372036854775807}'::bigint[]) n;
SELECT pgraft_call('m', string_agg(pair('\x03' || i64key(n) || b || c, ''), ''))
FROM generate_series(-2, 2) n, unnest('{\\x0000,\\x00ff,\\xffff}'::bytea[]) b,
    unnest('{\\x00,\\x010001,\\x0100ff0001,\\x01ff0001}'::bytea[]) c;
SELECT pgraft_call('m', string_agg(pair('\x04' || a || b || c, ''), ''))
FROM unnest('{\\x0100,\\x0001,\\xffff}'::bytea[]) a, unnest('{\\x00,\\x01,\\x8004}'::bytea[]) b,
    unnest('{"",a,ab,b}'::bytea[]) c;

CREATE FUNCTION keys_read(query text) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    plan jsonb;
BEGIN
    EXECUTE 'EXPLAIN (ANALYZE, FORMAT JSON) ' || query INTO plan;
    RETURN (SELECT sum(n::bigint) FROM jsonb_path_query(plan, 'strict $.**."Keys Read"') n);
END $$;

CREATE FUNCTION pick(texts text[]) RETURNS text LANGUAGE sql
RETURN texts[1 + floor(random() * cardinality(texts))];

CREATE FUNCTION condition(name text, type regtype) RETURNS text LANGUAGE sql BEGIN ATOMIC
    SELECT format(pick(ARRAY['%s = %s', '%s = %s', '%s IN (%s, %s, %s)', '%s IN (%s, %s, %s, NULL)', '%s < %s',
        '%s <= %s', '%2$s < %1$s', '%s >= %s', '%s BETWEEN %s AND %s', '(%s = %s OR %1$s > %3$s)', '%s <> %s']),
        name || CASE type::text WHEN 'text' THEN ' COLLATE "C"' ELSE '' END, pick(v), pick(v), pick(v))
    FROM string_to_array(CASE type::text
        WHEN 'text' THEN $$'' 'a' 'aa' 'ab' 'b' 'é' repeat('a',3000)$$
        WHEN 'boolean' THEN 'true false'
        WHEN 'bytea' THEN $$'' '\x00' '\x0000' '\x00ff' '\x00ff00' '\xff' '\xffff'$$
        WHEN 'timestamp with time zone' THEN
            $$'epoch' 'infinity' '-infinity' to_timestamp(0.001) to_timestamp(-0.0015) to_timestamp(0.0005)$$
        ELSE $$0 1 -1 0 1 -1 2::int2 255 256 1.0 1.5 -0.5 -1.5 1e40 -1e40 'NaN'::numeric 18446744073709551615 $$
            || '9223372036854775807 -9223372036854775808'
    END, ' ') v;
END;

-- Returns the first random condition for which the table and the table "copy" have other rows.
CREATE FUNCTION difference(name regclass, rounds int) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
    query CONSTANT text := 'SELECT array_agg(t::text) FROM %s t WHERE %s';
    clause text; found text[]; wanted text[]; has_rows bool;
BEGIN
    FOR round IN 1..rounds LOOP
        SELECT string_agg(condition(attname, atttypid), ' AND ') INTO clause FROM pg_attribute
        WHERE attrelid = name AND attnum BETWEEN 1 AND 1 + round % 3 AND attname <> 'value';
        EXECUTE format(query, name, clause) INTO found;
        EXECUTE format(query, 'copy', clause) INTO wanted;
        IF found IS DISTINCT FROM wanted THEN
            RETURN clause;
        END IF;
        has_rows := has_rows OR found IS NOT NULL;
    END LOOP;
    RETURN CASE WHEN has_rows THEN 'none' END;
END $$;
