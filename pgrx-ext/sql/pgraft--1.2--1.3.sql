-- Updates the objects of the extension pgraft from version 1.2 to 1.3. CREATE EXTENSION pgraft runs
-- this script after pgraft--1.1--1.2.sql.
--
-- Written by hand; scripts/test compares the functions in C with the library. Do not edit it after
-- the release of 1.3: later changes go into a new script.

\echo Use "ALTER EXTENSION pgraft UPDATE" to load this file. \quit

-- 17. State machines.

CREATE FUNCTION pgraft_machine_upgrade_anyway(
    name text,
    module bytea,
    any_version boolean DEFAULT false,
    limits jsonb DEFAULT NULL,
    dry_run boolean DEFAULT false,
    force boolean DEFAULT false
) RETURNS jsonb
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_machine_upgrade_anyway_wrapper';

CREATE FUNCTION pgraft_machine_rollback_anyway(name text) RETURNS jsonb
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_machine_rollback_anyway_wrapper';

CREATE FUNCTION pgraft_machine_wake(name text) RETURNS jsonb
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_machine_wake_wrapper';

CREATE FUNCTION pgraft_machine_rows(machine text, table_name text DEFAULT NULL) RETURNS TABLE (key jsonb, value jsonb)
VOLATILE PARALLEL RESTRICTED
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_machine_rows_wrapper';

CREATE FUNCTION pgraft_get_machine_details() RETURNS TABLE (
    name text,
    tables jsonb,
    copy_bytes bigint,
    timer_at timestamp with time zone,
    timer_failed_at timestamp with time zone,
    timer_failure text
)
STRICT VOLATILE PARALLEL RESTRICTED
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_get_machine_details_wrapper';

ALTER FUNCTION pgraft_get_machine_details() SET search_path = pg_catalog, pg_temp;

-- The details are read once and after the list, which waits until this node has the newest state.
CREATE OR REPLACE VIEW pgraft.machines AS
WITH details AS MATERIALIZED (SELECT * FROM pgraft_get_machine_details())
SELECT m.*, d.tables, d.copy_bytes, d.timer_at, d.timer_failed_at, d.timer_failure
FROM pgraft_get_machines() m LEFT JOIN LATERAL (SELECT * FROM details WHERE details.name = m.name LIMIT 1) d ON true;

COMMENT ON FUNCTION pgraft_machine_upgrade_anyway(text, bytea, boolean, jsonb, boolean, boolean) IS
    'replaces the module of a state machine, even if rows would be misread, left behind or damaged';
COMMENT ON FUNCTION pgraft_machine_rollback_anyway(text) IS
    'returns to the previous module, even if rows would be misread or left behind';
COMMENT ON FUNCTION pgraft_machine_wake(text) IS
    'calls a state machine as if its timer had expired';
COMMENT ON FUNCTION pgraft_machine_rows(text, text) IS
    'the rows of a state machine, from one linearizable snapshot';
COMMENT ON FUNCTION pgraft_get_machine_details() IS
    'tables and timers of the state machines on this node; needs the privilege for pgraft_get_machines';

REVOKE ALL ON FUNCTION
    pgraft_machine_upgrade_anyway(text, bytea, boolean, jsonb, boolean, boolean), pgraft_machine_rollback_anyway(text),
    pgraft_machine_wake(text), pgraft_machine_rows(text, text)
FROM PUBLIC;
GRANT EXECUTE ON FUNCTION
    pgraft_machine_upgrade_anyway(text, bytea, boolean, jsonb, boolean, boolean), pgraft_machine_rollback_anyway(text),
    pgraft_machine_wake(text), pgraft_machine_rows(text, text)
TO pgraft_admin;

-- 18. The settings of a failover cluster, and its history.

CREATE OR REPLACE FUNCTION pgraft_config_get(part text) RETURNS jsonb
STRICT VOLATILE PARALLEL RESTRICTED
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_config_get_wrapper';

CREATE OR REPLACE FUNCTION pgraft_config_set(settings jsonb) RETURNS text
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_config_set_wrapper';

CREATE OR REPLACE FUNCTION pgraft_config_set(name text, value text) RETURNS text
VOLATILE PARALLEL UNSAFE
LANGUAGE sql
RETURN pgraft_config_set(pg_catalog.jsonb_build_object(name, value));

CREATE OR REPLACE FUNCTION pgraft_config_reset(name text) RETURNS text
VOLATILE PARALLEL UNSAFE
LANGUAGE sql
RETURN pgraft_config_set(name, NULL::text);

CREATE OR REPLACE FUNCTION pgraft_config_rollback(version bigint DEFAULT NULL) RETURNS text
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_config_rollback_wrapper';

CREATE OR REPLACE FUNCTION pgraft_get_failover_history() RETURNS jsonb
STRICT VOLATILE PARALLEL RESTRICTED
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_get_failover_history_wrapper';

CREATE OR REPLACE VIEW pgraft.servers AS
SELECT id, name, role, voter, preferred, running, open, timeline,
    '0/0'::pg_lsn + s.position AS position, lag_bytes AS lag, blank, fit, nullif(note, '') AS note,
    fresh, fresh_delay_us * interval '1 us' AS fresh_delay,
    ARRAY(SELECT jsonb_array_elements_text(postgres->'pending_restart'::text)) AS pending_restart
FROM jsonb_to_recordset(pgraft_failover_status()->'servers'::text) AS s (
    id bigint, name text, role text, voter boolean, preferred boolean, running boolean, open boolean,
    timeline bigint, position numeric, lag_bytes bigint, blank boolean, fit boolean, note text,
    fresh boolean, fresh_delay_us float8, postgres jsonb
);

CREATE VIEW pgraft.config AS
SELECT key AS name, value FROM jsonb_each_text(pgraft_config_get('values'::text)->'settings'::text);

CREATE VIEW pgraft.config_diff AS
SELECT * FROM jsonb_to_recordset(pgraft_config_get('diff'::text))
    AS d (name text, server text, value text, source text, pending_restart boolean);

CREATE VIEW pgraft.config_history AS
SELECT * FROM jsonb_to_recordset(pgraft_config_get('history'::text))
    AS h (version bigint, time timestamptz, author text, state text, changes jsonb, reason text);

CREATE VIEW pgraft.failover_history AS
SELECT epoch, to_timestamp(time_ms / 1000::float8) AS time, former AS old_primary, "primary" AS new_primary, reason,
    timeline, '0/0'::pg_lsn + (h.position->>'lsn'::text)::numeric AS position, pause_ms * interval '1 ms' AS pause
FROM jsonb_to_recordset(pgraft_get_failover_history()) AS h (
    epoch bigint, time_ms float8, former text, "primary" text, reason text, timeline bigint, position jsonb,
    pause_ms float8
);

COMMENT ON FUNCTION pgraft_config_get IS
    'the values, diff or history of the settings of the cluster, as JSON; NULL without pgraft run';
COMMENT ON FUNCTION pgraft_config_set(jsonb) IS
    'changes several settings on all servers, after a trial on a standby; a JSON null removes one';
COMMENT ON FUNCTION pgraft_config_set(text, text) IS
    'changes a setting on all servers, after a trial on a standby; pg_hba and pg_ident stand for these files';
COMMENT ON FUNCTION pgraft_config_reset IS
    'removes a setting of the cluster, so that each server uses its own value';
COMMENT ON FUNCTION pgraft_config_rollback IS
    'returns to the settings of this version, or with NULL to the last accepted one before the present one';
COMMENT ON FUNCTION pgraft_get_failover_history IS
    'the last 200 changes of the primary, as JSON; NULL without pgraft run';
COMMENT ON VIEW pgraft.config IS 'the settings for all servers of the failover cluster';
COMMENT ON VIEW pgraft.config_diff IS
    'the settings that differ between the servers, overrule the cluster, or wait for a restart';
COMMENT ON VIEW pgraft.config_history IS 'the last 100 versions of the settings of the cluster';
COMMENT ON VIEW pgraft.failover_history IS 'the last 200 changes of the primary';

REVOKE ALL ON FUNCTION
    pgraft_config_get(text), pgraft_config_set(jsonb), pgraft_config_set(text, text), pgraft_config_reset(text),
    pgraft_config_rollback(bigint), pgraft_get_failover_history()
FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_get_failover_history() TO pg_monitor, pgraft_admin;
GRANT SELECT ON pgraft.config, pgraft.config_diff, pgraft.config_history, pgraft.failover_history TO PUBLIC;

-- 19. Databases that had version 1.0.

-- Other users can have created functions and operators with the same names in the schema.
SET LOCAL search_path = pg_catalog, pg_temp;

-- Objects of users depend on what pgraft--1.0--kept.sql has renamed. An old view takes the place of the
-- new one. Where this is impossible, the old object selects from the new one, and leaves the extension.
DO $$
DECLARE
    members oid[] := ARRAY(
        SELECT objid FROM pg_depend JOIN pg_extension e ON refobjid = e.oid AND extname = 'pgraft' WHERE deptype = 'e');
    object record;
BEGIN
    FOR object IN
        SELECT o.oid::regclass::text AS old, n.oid::regclass::text AS new, n.relname,
            pg_get_viewdef(n.oid) AS query, obj_description(n.oid, 'pg_class') AS description,
            (SELECT string_agg(format('%I::%s', attname, format_type(atttypid, atttypmod)), ', ' ORDER BY attnum)
                FROM pg_attribute WHERE attrelid = o.oid) AS columns
        FROM pg_class o JOIN pg_class n ON o.relname = n.relname || '_1_0' AND o.relnamespace = n.relnamespace
        WHERE o.oid = ANY (members) AND o.relkind = 'v'
    LOOP
        BEGIN
            EXECUTE format('CREATE OR REPLACE VIEW %s AS %s', object.old, object.query);
            EXECUTE format('DROP VIEW %s', object.new);
            EXECUTE format('ALTER VIEW %s RENAME TO %I', object.old, object.relname);
            EXECUTE format('COMMENT ON VIEW %s IS %L', object.new, object.description);
            EXECUTE format('GRANT SELECT ON %s TO PUBLIC', object.new);
        EXCEPTION WHEN invalid_table_definition OR dependent_objects_still_exist THEN
            EXECUTE format('CREATE OR REPLACE VIEW %s AS SELECT %s FROM %s', object.old, object.columns, object.new);
            EXECUTE format('ALTER EXTENSION pgraft DROP VIEW %s', object.old);
        END;
    END LOOP;
    FOR object IN
        SELECT oid::regprocedure::text AS old, pg_get_function_result(oid) AS result,
            format('SELECT %s FROM %s.%I()', (SELECT string_agg(quote_ident(name), ', ') FROM unnest(proargnames) name),
                pronamespace::regnamespace, left(proname, -4)) AS query
        FROM pg_proc WHERE oid = ANY (members) AND right(proname, 4) = '_1_0'
    LOOP
        BEGIN
            EXECUTE format('DROP FUNCTION %s', object.old);
        EXCEPTION WHEN dependent_objects_still_exist THEN
            EXECUTE format('CREATE OR REPLACE FUNCTION %s RETURNS %s LANGUAGE sql AS %L',
                object.old, object.result, object.query);
            -- The caller needs the privilege for the new function.
            EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO PUBLIC', object.old);
            EXECUTE format('ALTER EXTENSION pgraft DROP FUNCTION %s', object.old);
        END;
    END LOOP;
END
$$;

DO $$
DECLARE
    members oid[] := ARRAY(
        SELECT objid FROM pg_depend JOIN pg_extension e ON refobjid = e.oid AND extname = 'pgraft' WHERE deptype = 'e');
    -- Only version 1.0 has taken these functions from PUBLIC in its script.
    closed oid[] := ARRAY(
        SELECT p.oid FROM pg_proc p JOIN pg_init_privs i ON i.classoid = 'pg_proc'::regclass AND i.objoid = p.oid
        WHERE p.oid = ANY (members) AND NOT EXISTS (SELECT FROM aclexplode(i.initprivs) WHERE grantee = 0)
            AND (proname ~ '^pgraft_kv_(put|get|delete|exists|list_keys)$'
                OR proname IN ('pgraft_call', 'pgraft_query') AND proargtypes[1] = 'text'::regtype));
    comes_from_1_0 boolean := coalesce(to_regclass('pgraft.changed_privileges')::oid = ANY (members), false);
    kept text[] := '{}';
    ours aclitem[];
    item record;
BEGIN
    IF comes_from_1_0 THEN
        FOR item IN
            SELECT *, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') AS role FROM pgraft.changed_privileges
        LOOP
            SELECT coalesce(initprivs, acldefault('f', proowner)) INTO ours
            FROM pg_proc LEFT JOIN pg_init_privs ON objoid = oid WHERE oid = item.function::regprocedure;
            EXECUTE format(CASE WHEN NOT item.is_granted THEN 'REVOKE ALL ON FUNCTION %s FROM %s'
                WHEN item.is_grantable THEN 'GRANT EXECUTE ON FUNCTION %s TO %s WITH GRANT OPTION'
                ELSE 'GRANT EXECUTE ON FUNCTION %s TO %s' END, item.function, item.role);
            -- pg_dump saves the difference from these.
            UPDATE pg_init_privs SET initprivs = ours WHERE objoid = item.function::regprocedure;
        END LOOP;
        DROP TABLE pgraft.changed_privileges;
    END IF;

    -- If the database left version 1.0 earlier, a later grant must not count. That update has created
    -- pgraft.kv and its wrapper, so the role and the grant must be older than these.
    FOR item IN
        SELECT DISTINCT p.pronamespace, p.proname, a.grantee FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.oid = ANY (closed) AND a.grantee NOT IN (p.proowner, 'pgraft_admin'::regrole)
            AND (comes_from_1_0 OR a.grantee < 'pgraft.kv'::regclass::oid AND EXISTS (
                SELECT FROM pg_shdepend s, pg_database d, pg_foreign_data_wrapper w, pg_depend created
                WHERE (s.dbid, s.objid, s.refobjid, s.deptype) = (d.oid, p.oid, a.grantee, 'a')
                    AND d.datname = current_database() AND w.fdwname = 'pgraft'
                    AND (created.objid, created.deptype) = (w.oid, 'e')
                    AND age(s.xmin) > age(created.xmin) AND age(created.xmin) >= 0))
    LOOP
        IF item.proname ^@ 'pgraft_kv_' THEN
            kept := kept || format('%s %s', item.grantee, item.proname);
        ELSE
            -- The function for a text now calls that for jsonb.
            EXECUTE format('GRANT EXECUTE ON FUNCTION %s.%I(text, jsonb) TO %s', item.pronamespace::regnamespace,
                item.proname, coalesce(nullif(item.grantee, 0)::regrole::text, 'PUBLIC'));
        END IF;
    END LOOP;

    -- A table would become part of each publication of all tables. A row ends with its grant.
    EXECUTE format($view$
        CREATE VIEW pgraft.execute_grants AS
        SELECT DISTINCT pg_get_userbyid(nullif(a.grantee, 0)) AS role, p.proname::text AS function
        FROM pg_proc p, aclexplode(p.proacl) a
        WHERE p.proname IN ('pgraft_kv_put', 'pgraft_kv_get', 'pgraft_kv_delete', 'pgraft_kv_exists', 'pgraft_kv_list_keys')
            AND p.probin IS NOT NULL AND p.prosrc = p.proname || '_wrapper'
            AND a.grantee || ' ' || p.proname = ANY (%L::text[])
    $view$, kept);

    -- As in a new database, these functions check the privileges for keys themselves.
    FOR item IN SELECT oid FROM pg_proc WHERE oid = ANY (closed) AND proname ^@ 'pgraft_kv_' AND comes_from_1_0 LOOP
        EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO PUBLIC', item.oid::regprocedure);
    END LOOP;

    -- A GRANT in a script records all grants of its object as the extension's own. pg_dump would leave
    -- those of users out, and would name roles that were dropped since.
    IF closed <> '{}' THEN
        UPDATE pg_init_privs SET initprivs = ARRAY(
            SELECT entry FROM unnest(initprivs) entry, aclexplode(ARRAY[entry]) a
            WHERE a.grantee IN (0, a.grantor, 'pgraft_admin'::regrole, 'pg_monitor'::regrole) GROUP BY entry)
        WHERE objoid = ANY (members);
        DELETE FROM pg_shdepend s USING pg_database d, pg_init_privs i
        WHERE (d.datname, s.dbid, s.deptype) = (current_database(), d.oid, 'i')
            AND (s.classid, s.objid) = (i.classoid, i.objoid) AND i.objoid = ANY (members)
            AND NOT EXISTS (SELECT FROM aclexplode(i.initprivs) WHERE s.refobjid IN (grantee, grantor));
    END IF;
END
$$;

COMMENT ON VIEW pgraft.execute_grants IS
    'roles that may use a function with all keys, because they got EXECUTE in version 1.0; NULL stands for PUBLIC';
GRANT SELECT ON pgraft.execute_grants TO PUBLIC;
