#!/usr/bin/env python3
"""Records the files of a temporary PostgreSQL server for the tests of pgraft-formats.

    node/failover/formats/tests/record.py BINDIR

Replaces the folder recorded/MAJOR beside this script, and prints its path. It contains:

    pg_wal/          segments of 1 MB, without their trailing zeros
    waldump.txt      the output of pg_waldump for them, without padding and the payloads of messages
    steps.tsv        for each named step of the workload: its name, start LSN and end LSN
    backup_label     the label of a base backup
    controldata.txt  the output of pg_controldata, after a checkpoint that follows that backup
    prepared.tsv     for each file in pg_twophase at that time: the transaction's name, and the file's
    pg_replslot/     the state file of each slot
    slots.tsv        the rows of pg_replication_slots

The server listens only on a Unix socket. Under root, it runs as the user nobody.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

USER = "nobody" if os.geteuid() == 0 else None
SETTINGS = """
listen_addresses = ''
fsync = off
autovacuum = off
wal_level = logical
wal_recycle = off
wal_keep_size = 1GB
wal_compression = on
full_page_writes = off
max_prepared_transactions = 7
"""
SCHEMA = """
CREATE TABLE items (id int PRIMARY KEY, amount int);
INSERT INTO items VALUES (1, 1), (2, 2);
CREATE STATISTICS pairs ON id, amount FROM items;
CREATE SEQUENCE numbers;
CREATE DATABASE doomed;
SELECT pg_replication_origin_create('elsewhere');
"""
# The tests know from the first word of a step's name whether a client has changed anything.
STEPS = {
    "change-insert": "INSERT INTO items VALUES (3, 3)",
    "change-hot-update": "UPDATE items SET amount = 9 WHERE id = 1",
    "change-update": "UPDATE items SET id = 4 WHERE id = 3",
    "change-delete": "DELETE FROM items WHERE id = 4",
    "change-copy": "COPY items FROM PROGRAM 'echo 5,5' (FORMAT csv)",
    "change-sequence": "SELECT nextval('numbers')",
    "change-message": "SELECT pg_logical_emit_message(true, 'pgraft2', repeat('long', 2500))",
    "change-with-origin": "SELECT pg_replication_origin_session_setup('elsewhere'); INSERT INTO items VALUES (6, 6);"
                          "SELECT pg_replication_origin_session_reset()",
    "change-create-table": "CREATE TABLE empty ()",
    "change-first-row": "INSERT INTO empty DEFAULT VALUES",
    "change-truncate": "TRUNCATE empty",
    "change-drop-database": "DROP DATABASE doomed",
    "none-own-message": "SELECT pg_logical_emit_message(true, 'pgraft', repeat('long', 100))",
    "none-analyze": "ANALYZE items",
    "none-vacuum": "VACUUM items",
    "none-row-lock": "SELECT FROM items FOR UPDATE",
    "none-lock-in-savepoint": "BEGIN; SAVEPOINT s; LOCK items; RELEASE s; COMMIT",
    "none-lock-aborted": "BEGIN; SAVEPOINT s; LOCK items; RELEASE s; ROLLBACK",
    "none-lock-prepared": "BEGIN; LOCK items; PREPARE TRANSACTION 'p'; COMMIT PREPARED 'p'",
    "none-lock-prepared-aborted": "BEGIN; LOCK items; PREPARE TRANSACTION 'p'; ROLLBACK PREPARED 'p'",
}


class Server:
    def __init__(self, bindir: Path, home: Path) -> None:
        self.bindir = bindir
        self.home = home
        self.pgdata = home / "data"
        self.environment = {"LC_ALL": "C", "TZ": "UTC", "PATH": os.defpath, "PGDATA": str(self.pgdata),
                            "PGHOST": str(home), "PGDATABASE": "postgres"}
        self.major = int(re.findall(r"\d+", self.run("postgres", "--version"))[0])

    def run(self, program: str, *arguments: str) -> str:
        return subprocess.check_output([self.bindir / program, *arguments], env=self.environment, user=USER,
                                       cwd=self.home, text=True)

    def start(self, options: str = "") -> None:
        self.run("pg_ctl", "start", "--log=log", f"--options=-k {self.home} {options}")


class Session:
    def __init__(self, server: Server) -> None:
        command = [str(server.bindir / "psql"), "-XqAt", "--field-separator=\t", "--set=ON_ERROR_STOP=1"]
        self.psql = subprocess.Popen(command, env=server.environment, user=USER, cwd=server.home, text=True,
                                     stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def sql(self, statements: str) -> str:
        assert self.psql.stdin and self.psql.stdout
        print(f"{statements};\n\\echo DONE", file=self.psql.stdin, flush=True)
        output = ""
        for line in self.psql.stdout:
            if line == "DONE\n":
                return output.strip()
            output += line
        raise RuntimeError(f"psql has failed in: {statements}")

    def lsn(self) -> str:
        return self.sql("SELECT pg_current_wal_insert_lsn()")

    def record_step(self, folder: Path, name: str, statements: str) -> None:
        start = self.lsn()
        self.sql(statements)
        with (folder / "steps.tsv").open("a") as steps:
            print(name, start, self.lsn(), sep="\t", file=steps)


def record_slots(server: Server, folder: Path) -> None:
    session = Session(server)
    physical = "SELECT pg_create_physical_replication_slot"
    logical = "SELECT pg_create_logical_replication_slot"
    session.sql(f"{logical}('lost', 'pgoutput'); ALTER SYSTEM SET max_slot_wal_keep_size = 0;"
                "ALTER SYSTEM SET wal_keep_size = 0; SELECT pg_reload_conf()")
    while session.sql("SELECT wal_status FROM pg_replication_slots") != "lost":
        session.sql("SELECT pg_switch_wal(); CHECKPOINT")
    session.sql(f"{physical}('physical', true); {physical}('unreserved'); {physical}('temporary', true, true);"
                f"{logical}('logical', 'pgoutput'); {logical}('two_phase', 'pgoutput', twophase => true)")
    if server.major >= 17:
        session.sql(f"{logical}('failover', 'pgoutput', failover => true)")
    rows = session.sql("SELECT slot_name, slot_type, temporary, wal_status, catalog_xmin, coalesce(restart_lsn, '0/0') "
                       "FROM pg_replication_slots")
    (folder / "slots.tsv").write_text(rows + "\n")
    for slot in (server.pgdata / "pg_replslot").iterdir():
        shutil.copyfile(slot / "state", folder / "pg_replslot" / slot.name)
    session.sql("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots; ALTER SYSTEM RESET ALL")


def record_backup(server: Server, folder: Path) -> None:
    """Prepares one transaction before the backup's checkpoint, one across it, and one after it."""
    session = Session(server)
    across = Session(server)
    begin = "BEGIN; SELECT txid_current()"
    across.sql(begin)
    session.sql(f"{begin}; PREPARE TRANSACTION 'before'")
    is_old = server.major < 15
    session.sql("SELECT pg_start_backup('b', true, false)" if is_old else "SELECT pg_backup_start('b', true)")
    session.sql(f"{begin}; PREPARE TRANSACTION 'after'")
    across.sql("PREPARE TRANSACTION 'across'")
    # During a backup, PostgreSQL writes full-page images.
    session.record_step(folder, "none-compressed-image", "ANALYZE items")
    session.record_step(folder, "change-compressed-image", "INSERT INTO items VALUES (7, 7)")
    session.sql("SET wal_compression = off; CHECKPOINT")
    session.record_step(folder, "none-plain-image", "ANALYZE items")
    stop = "pg_stop_backup(false, false)" if is_old else "pg_backup_stop(false)"
    (folder / "backup_label").write_text(session.sql(f"SELECT labelfile FROM {stop}") + "\n")
    (folder / "controldata.txt").write_text(server.run("pg_controldata"))
    rows = session.sql("SELECT gid, file FROM pg_prepared_xacts JOIN pg_ls_dir('pg_twophase') file "
                       "ON ('x' || right(file, 8))::bit(32)::int::text = transaction::text")
    (folder / "prepared.tsv").write_text(rows + "\n")


def record_wal(server: Server, folder: Path) -> None:
    session = Session(server)
    session.sql(f"{SCHEMA} SELECT pg_switch_wal()")
    start = session.lsn()
    for name, statements in STEPS.items():
        session.record_step(folder, name, statements)
    record_backup(server, folder)
    server.run("pg_ctl", "stop")
    server.start("-c max_connections=33 -c allow_in_place_tablespaces=on")
    session = Session(server)
    session.record_step(folder, "change-tablespace", "CREATE TABLESPACE space LOCATION ''")
    end = session.sql("SELECT pg_switch_wal()")
    first, last = session.sql(f"SELECT pg_walfile_name('{start}'), pg_walfile_name('{end}')").split()
    dump = server.run("pg_waldump", f"--start={start}", f"--end={end}")
    (folder / "waldump.txt").write_text(re.sub(r"; payload .*| +(?= |\n)", "", dump))
    for segment in (server.pgdata / "pg_wal").iterdir():
        if first <= segment.name <= last and not segment.suffix:
            (folder / "pg_wal" / segment.name).write_bytes(segment.read_bytes().rstrip(b"\0"))


def main() -> None:
    if len(sys.argv) != 2 or not Path(sys.argv[1]).is_dir():
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as home:
        if USER:
            shutil.chown(home, USER)
        server = Server(Path(sys.argv[1]).resolve(), Path(home))
        folder = Path(__file__).parent / "recorded" / str(server.major)
        shutil.rmtree(folder, ignore_errors=True)
        for name in ("pg_wal", "pg_replslot"):
            (folder / name).mkdir(parents=True)
        server.run("initdb", "--no-sync", "--auth=trust", "--wal-segsize=1",
                   *(["--no-data-checksums"] if server.major >= 18 else []))
        # The upper halves of transaction ids and LSNs must not be 0, or a wrong width would pass.
        server.run("pg_resetwal", "--epoch=3", "--next-wal-file=000000010000000A00000010", str(server.pgdata))
        with (server.pgdata / "postgresql.conf").open("a") as settings:
            settings.write(SETTINGS)
        server.start()
        try:
            record_slots(server, folder)
            server.run("pg_ctl", "stop")
            server.start()
            record_wal(server, folder)
        finally:
            server.run("pg_ctl", "stop")
    print(folder)


if __name__ == "__main__":
    main()
