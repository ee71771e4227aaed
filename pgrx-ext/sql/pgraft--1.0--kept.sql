-- Prepares the update from version 1.0, of this extension or of the C extension pgraft. It makes room
-- for pgraft--kept--1.1.sql, which is a link to the script that creates all objects. What users depend
-- on is only renamed, and pgraft--1.2--1.3.sql finishes the work.
--
-- pgraft--1.0--none.sql drops these objects instead. Of two paths with the same length, PostgreSQL
-- takes the one whose version comes first in the alphabet, so it takes this one.
\echo Use "ALTER EXTENSION pgraft UPDATE" to load this file. \quit

-- Other users can have created functions and operators with the same names in the schema.
SET LOCAL search_path = pg_catalog, pg_temp;

DO $$
DECLARE
    extension oid := (SELECT oid FROM pg_extension WHERE extname = 'pgraft');
    is_c_extension boolean := NOT EXISTS (
        SELECT FROM pg_depend d JOIN pg_proc p ON d.classid = 'pg_proc'::regclass AND p.oid = d.objid
        WHERE d.refobjid = extension AND d.deptype = 'e' AND p.proname = 'pgraft_get_machines');
    object record;
BEGIN
    -- What administrators have granted and revoked. The C extension allowed everything to everybody.
    CREATE TABLE pgraft.changed_privileges AS
    SELECT p.oid::regprocedure::text AS function, changed.*
    FROM pg_depend d
        JOIN pg_proc p ON d.classid = 'pg_proc'::regclass AND p.oid = d.objid
        LEFT JOIN pg_init_privs i ON (i.classoid, i.objoid) = (d.classid, d.objid),
        LATERAL (
            SELECT grantee, present.grantee IS NOT NULL AS is_granted, present.is_grantable
            FROM aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) present
                FULL JOIN aclexplode(coalesce(i.initprivs, acldefault('f', p.proowner))) initial USING (grantee)
            WHERE present.is_grantable IS DISTINCT FROM initial.is_grantable
        ) changed
    WHERE d.refobjid = extension AND d.deptype = 'e' AND NOT is_c_extension;

    -- The newest objects come first, because an object can depend only on older ones.
    FOR object IN
        SELECT o.type, o.identity, coalesce(c.relname, p.proname) AS name
        FROM pg_depend d
            LEFT JOIN pg_class c ON d.classid = 'pg_class'::regclass AND c.oid = d.objid
            LEFT JOIN pg_proc p ON d.classid = 'pg_proc'::regclass AND p.oid = d.objid,
            pg_identify_object(d.classid, d.objid, 0) o
        WHERE d.refobjid = extension AND d.deptype = 'e'
            AND (c.relkind IN ('v', 'r') AND c.relname <> 'changed_privileges'
                OR p.proretset AND (is_c_extension OR p.proname = 'pgraft_get_nodes'))
        ORDER BY d.objid DESC
    LOOP
        BEGIN
            EXECUTE format('DROP %s %s', object.type, object.identity);
        EXCEPTION WHEN dependent_objects_still_exist THEN
            -- A table of the C extension would stay empty, which is worse than the error.
            IF object.type = 'table' THEN
                RAISE;
            END IF;
            EXECUTE format('ALTER %s %s RENAME TO %I', object.type, object.identity, object.name || '_1_0');
        END;
    END LOOP;
END
$$;
