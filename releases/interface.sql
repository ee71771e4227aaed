-- Lists what programs can rely on in SQL, one line for each function, view, table and setting.
-- Columns come last, because a later version may add some.
WITH objects AS (
    SELECT d.classid, d.objid
    FROM pg_depend d JOIN pg_extension e ON d.refobjid = e.oid AND e.extname = 'pgraft'
    WHERE d.refclassid = 'pg_extension'::regclass AND d.deptype = 'e'
), lines (line) AS (
    SELECT format('function %s(%s) returns %s', p.proname, pg_get_function_arguments(p.oid),
        regexp_replace(pg_get_function_result(p.oid), '^TABLE\((.*)\)$', 'rows of \1'))
    FROM objects JOIN pg_proc p ON classid = 'pg_proc'::regclass AND p.oid = objid
    UNION ALL
    SELECT format('relation %s of %s', objid::regclass,
        string_agg(attname || ' ' || atttypid::regtype, ', ' ORDER BY attnum))
    FROM objects JOIN pg_attribute ON classid = 'pg_class'::regclass AND attrelid = objid
    WHERE attnum > 0 GROUP BY objid
    UNION ALL
    SELECT format('role %s', rolname) FROM pg_roles WHERE rolname LIKE 'pgraft%'
    UNION ALL
    SELECT format('setting %s with the default %L', name, concat(boot_val, unit))
    FROM pg_settings WHERE name LIKE 'pgraft.%'
)
SELECT line FROM lines ORDER BY line COLLATE "C"
