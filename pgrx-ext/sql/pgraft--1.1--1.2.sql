-- Updates the objects of the extension pgraft from version 1.1 to 1.2. CREATE EXTENSION pgraft runs
-- this script after pgraft--none--1.1.sql.
--
-- Written by hand; scripts/test compares the functions in C with the library. Do not edit it after
-- the release of 1.2: later changes go into a new script.

\echo Use "ALTER EXTENSION pgraft UPDATE" to load this file. \quit

-- 13. Servers that must not take part.

CREATE OR REPLACE FUNCTION pgraft_get_finding() RETURNS text
STRICT VOLATILE PARALLEL RESTRICTED
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_get_finding_wrapper';

CREATE OR REPLACE FUNCTION pgraft_rejoin() RETURNS bigint
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_rejoin_wrapper';

COMMENT ON FUNCTION pgraft_get_finding IS
    'why this server does not take part in the cluster; NULL if it does';
COMMENT ON FUNCTION pgraft_rejoin IS
    'makes an excluded server a new member under its old name, and returns its id; its old files are kept';

REVOKE ALL ON FUNCTION pgraft_rejoin() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_rejoin() TO pgraft_admin;

-- 14. Locks of other sessions.

CREATE OR REPLACE FUNCTION pgraft_break_lock(name text, token bigint DEFAULT NULL) RETURNS boolean
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_break_lock_wrapper';

COMMENT ON FUNCTION pgraft_break_lock IS
    'takes a lock away from its holder, or removes the holder or waiter with this token; false if there is none';

REVOKE ALL ON FUNCTION pgraft_break_lock(text, bigint) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_break_lock(text, bigint) TO pgraft_admin;

-- 15. Automatic failover.

CREATE OR REPLACE FUNCTION pgraft_failover_status() RETURNS jsonb
STRICT VOLATILE PARALLEL RESTRICTED
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_failover_status_wrapper';

CREATE OR REPLACE FUNCTION pgraft_switchover(name text DEFAULT NULL) RETURNS text
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_switchover_wrapper';

CREATE OR REPLACE FUNCTION pgraft_failover_pause() RETURNS boolean
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_failover_pause_wrapper';

CREATE OR REPLACE FUNCTION pgraft_failover_resume() RETURNS boolean
STRICT VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_failover_resume_wrapper';

CREATE OR REPLACE FUNCTION pgraft_failover_role(name text, role text) RETURNS boolean
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_failover_role_wrapper';

CREATE OR REPLACE FUNCTION pgraft_failover_prefer(name text DEFAULT NULL) RETURNS boolean
VOLATILE PARALLEL UNSAFE
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_failover_prefer_wrapper';

CREATE VIEW pgraft.servers AS
SELECT id, name, role, voter, preferred, running, open, timeline,
    '0/0'::pg_lsn + s.position AS position, lag_bytes AS lag, blank, fit, nullif(note, '') AS note
FROM jsonb_to_recordset(pgraft_failover_status()->'servers'::text) AS s (
    id bigint, name text, role text, voter boolean, preferred boolean, running boolean, open boolean,
    timeline bigint, position numeric, lag_bytes bigint, blank boolean, fit boolean, note text
);

COMMENT ON FUNCTION pgraft_failover_status IS
    'the primary, whether failover is paused, why no server takes commits, and all servers, as JSON; NULL without pgraft run';
COMMENT ON FUNCTION pgraft_switchover IS
    'asks the primary to hand over to this server, or with NULL to any, and returns the name of the successor';
COMMENT ON FUNCTION pgraft_failover_pause IS
    'makes the standbys wait for a silent primary without a limit';
COMMENT ON FUNCTION pgraft_failover_resume IS
    'lets the standbys replace a silent primary again';
COMMENT ON FUNCTION pgraft_failover_role IS
    'makes a server a voter, or a copy, which does not count for commits and never becomes the primary';
COMMENT ON FUNCTION pgraft_failover_prefer IS
    'names the server that becomes the primary if several are equally far; NULL names none';
COMMENT ON VIEW pgraft.servers IS
    'the PostgreSQL servers of the failover cluster; no rows without pgraft run';

REVOKE ALL ON FUNCTION
    pgraft_failover_status(), pgraft_switchover(text), pgraft_failover_pause(), pgraft_failover_resume(),
    pgraft_failover_role(text, text), pgraft_failover_prefer(text)
FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_failover_status() TO pg_monitor, pgraft_admin;
GRANT EXECUTE ON FUNCTION
    pgraft_switchover(text), pgraft_failover_pause(), pgraft_failover_resume(),
    pgraft_failover_role(text, text), pgraft_failover_prefer(text)
TO pgraft_admin;
GRANT SELECT ON pgraft.servers TO PUBLIC;

-- Changed functions of version 1.1.

CREATE OR REPLACE FUNCTION pgraft_health_check() RETURNS jsonb
VOLATILE PARALLEL RESTRICTED
LANGUAGE sql
RETURN pg_catalog.jsonb_strip_nulls(pg_catalog.jsonb_build_object(
    'healthy', pgraft_quorum_met(),
    'is_leader', pgraft_is_leader(),
    'leader_id', pgraft_get_leader(),
    'term', pgraft_get_term(),
    'finding', pgraft_get_finding()
));

COMMENT ON FUNCTION pgraft_health_check IS
    'whether the leader reaches a majority, its id, the term, and why this server is excluded if it is, as JSON';

-- Changed views of version 1.1. The status lists removed members, too.

CREATE OR REPLACE VIEW pgraft.cluster_info AS
SELECT s->>'cluster_id' AS "clusterID",
    (SELECT count(*) FROM jsonb_array_elements(s->'members') m WHERE m->>'role' <> 'gone')::text
        AS "memberCount",
    s->>'leader_id' AS leader, s->>'term' AS "raftTerm", s->>'last_index' AS "raftIndex",
    s->>'applied_index' AS "raftAppliedIndex"
FROM pgraft_status() s;

CREATE OR REPLACE VIEW pgraft.watch_status AS
SELECT pid::text AS watcher_id, 'true' AS is_active, count(*)::text AS watch_count,
    greatest((SELECT CASE WHEN pgraft_quorum_met() THEN pgraft_kv_revision() END)
        + 1 - min(next_revision), 0)::text AS watch_pending
FROM pgraft_get_watches() GROUP BY pid;

-- 16. The limits of the module kv 1.2.0.

COMMENT ON COLUMN pgraft.kv.key IS 'the key, 1 to 2000 bytes';
COMMENT ON COLUMN pgraft.kv.value IS 'the value, up to 2,000,000 bytes; NULL if it is not UTF-8';
