-- Updates the objects of the extension pgraft from version 1.3 to 1.4. CREATE EXTENSION pgraft runs
-- this script after pgraft--1.2--1.3.sql.
--
-- Written by hand; scripts/test compares the functions in C with the library. Do not edit it after
-- the release of 1.4: later changes go into a new script.

\echo Use "ALTER EXTENSION pgraft UPDATE" to load this file. \quit

CREATE OR REPLACE VIEW pgraft.servers AS
SELECT id, name, role, voter, preferred, running, open, timeline,
    '0/0'::pg_lsn + s.position AS position, lag_bytes AS lag, blank, fit, nullif(note, '') AS note,
    fresh, fresh_delay_us * interval '1 us' AS fresh_delay,
    ARRAY(SELECT jsonb_array_elements_text(postgres->'pending_restart'::text)) AS pending_restart,
    to_timestamp(s.certificate_expires) AS certificate_expires
FROM jsonb_to_recordset(pgraft_failover_status()->'servers'::text) AS s (
    id bigint, name text, role text, voter boolean, preferred boolean, running boolean, open boolean,
    timeline bigint, position numeric, lag_bytes bigint, blank boolean, fit boolean, note text,
    fresh boolean, fresh_delay_us float8, postgres jsonb, certificate_expires float8
);

-- 20. The tables of state machines.
-- Each use checks the privilege for pgraft_machine_rows.

CREATE OR REPLACE FUNCTION pgraft_machine_table_handler() RETURNS fdw_handler
LANGUAGE c
AS 'MODULE_PATHNAME', 'pgraft_machine_table_handler';

CREATE FOREIGN DATA WRAPPER pgraft_machines HANDLER pgraft_machine_table_handler;
CREATE SERVER pgraft_machines FOREIGN DATA WRAPPER pgraft_machines;

COMMENT ON FUNCTION pgraft_machine_table_handler IS
    'implements the foreign tables of the server pgraft_machines';
COMMENT ON FOREIGN DATA WRAPPER pgraft_machines IS 'reads the tables of state machines';
COMMENT ON SERVER pgraft_machines IS 'the state machines of the cluster; each is a schema for IMPORT FOREIGN SCHEMA';

REVOKE ALL ON FUNCTION pgraft_machine_table_handler FROM PUBLIC;
GRANT USAGE ON FOREIGN SERVER pgraft_machines TO PUBLIC;
