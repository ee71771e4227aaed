-- Calls random functions of the extension with random arguments. All errors are expected, except
-- those that end the session.
CREATE PROCEDURE fuzz(calls integer, seed integer) LANGUAGE plpgsql AS $$
DECLARE
    texts text[] := ARRAY['NULL', '''''', '''fuzz/a''', '''fuzz/b''', '''secret''', '''kv''',
        '''membership''', '''write''', 'E''\x01\n\\''', '''日本''', '''%s''; DROP TABLE x''',
        'repeat(''x'', 2000)', 'repeat(''y'', 1100000)', '''pgraft'''];
    numbers text[] := ARRAY['NULL', '0', '1', '2', '-1', '7', '2147483647', '-2147483648'];
    blobs text[] := ARRAY['NULL', '''\x''', '''\x00ff''', 'decode(repeat(''00'', 9999), ''hex'')'];
    documents text[] := ARRAY['NULL', '''{}''', '''[]''', '''1''', '''[{"key":"secret","version":1}]''',
        '''[{"put":{"key":"fuzz/a","value":"1"}}]''', '''[{"put":{"key":"secret","value":"2"}}]''',
        '''[{"delete":{"prefix":""}}]''', '''[{"delete":{"key":"fuzz/a"}}]'''];
    functions oid[];
    chosen oid;
    target record;
    arguments text;
BEGIN
    PERFORM setseed(1.0 / seed);
    SELECT array_agg(p.oid ORDER BY p.oid) INTO functions
        FROM pg_depend d JOIN pg_proc p ON d.classid = 'pg_proc'::regclass AND p.oid = d.objid
        WHERE d.deptype = 'e' AND p.prokind = 'f' AND p.prorettype <> 'fdw_handler'::regtype;
    FOR i IN 1..calls LOOP
        chosen := functions[1 + floor(random() * array_length(functions, 1))];
        SELECT p.oid::regproc AS name, p.proargtypes::oid[] AS types INTO target
            FROM pg_proc p WHERE p.oid = chosen;
        SELECT string_agg((CASE type
                WHEN 'text'::regtype THEN texts[1 + floor(random() * array_length(texts, 1))]
                WHEN 'bytea'::regtype THEN blobs[1 + floor(random() * array_length(blobs, 1))]
                WHEN 'jsonb'::regtype THEN documents[1 + floor(random() * array_length(documents, 1))]
                WHEN 'boolean'::regtype THEN (ARRAY['NULL', 'true', 'false'])[1 + floor(random() * 3)]
                ELSE numbers[1 + floor(random() * array_length(numbers, 1))]
            END) || '::' || type::regtype, ', ') INTO arguments
            FROM unnest(target.types) type;
        BEGIN
            EXECUTE format('SELECT count(*) FROM %s(%s)', target.name, arguments);
        EXCEPTION WHEN OTHERS THEN
            NULL;
        END;
    END LOOP;
END
$$;
GRANT EXECUTE ON PROCEDURE fuzz TO PUBLIC;
