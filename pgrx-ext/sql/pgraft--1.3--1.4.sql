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
