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
