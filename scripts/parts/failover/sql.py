"""scripts/bench-sql: compares pgraft's SQL functions with a table on a primary with one synchronous standby of two."""

import argparse
import contextlib
import functools
import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from failover import command, processes
from failover.client import Failure
from failover.command import positive, some_of
from failover.cost import distance
from failover.measure import rate
from failover.products import SERVERS, SQL_PORT, Pgraft, Plain, Product, Programs
from failover.rounds import alternate, compared, print_head, print_row

PARTS = ["put", "get", "lease", "lock", "count"]
KEY, VALUE = "'key/' || :n", "repeat('v', 100)"
PUT = f"SELECT pgraft_kv_put({KEY}, {VALUE})", f"INSERT INTO kv VALUES ({KEY}, {VALUE}) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
GET = f"SELECT pgraft_kv_get({KEY})", f"SELECT value FROM kv WHERE key = {KEY}"
LOCKS = "SELECT pgraft_xact_lock('job ' || :client_id)", "UPDATE locks SET n = n + 1 WHERE id = :client_id"
LOCK = "SELECT pgraft_xact_lock('job')", "UPDATE locks SET n = n + 1 WHERE id = 0"
# The part, the title, both statements, and the numbers of clients for each round trip.
ROWS = [
    ("put", "`pgraft_kv_put`, upsert", PUT, {0: [1, 16, 64], 1: [1, 16]}),
    ("get", "`pgraft_kv_get`, `SELECT` by primary key", GET, {0: [1, 16], 1: [16]}),
    ("lease", "`pgraft_kv_get` with a lease, `SELECT`", GET, {0: [1, 16]}),
    ("lock", "`pgraft_xact_lock`, `UPDATE`; a name each", LOCKS, {0: [8]}),
    ("lock", "`pgraft_xact_lock`, `UPDATE`; one name", LOCK, {0: [8]}),
]


class Embedded(Pgraft):
    """The servers of `scripts/cluster` without failover. The leader counts as the primary."""

    keys = 0

    @contextlib.contextmanager
    def created(self) -> Iterator[None]:
        try:
            self.cluster("--init")
            self.encrypt()
            yield
        finally:
            self.cluster("--destroy")

    def encrypt(self) -> None:
        pgraft, issued = self.programs.bindir / "pgraft", self.home / "certificates"
        self.run(pgraft, "cert", "init", issued)
        for server in SERVERS:
            self.cluster("--stop", server)
            self.run(pgraft, "cert", "issue", issued, "--name", f"node{server}")
            folder = self.folder(server)
            with open(folder / "postgresql.conf", "a") as settings:
                for name, file in ("cert", f"node{server}.crt"), ("key", f"node{server}.key"), ("trusted_ca", "ca.crt"):
                    shutil.chown(shutil.copy(issued / file, folder), folder.owner())
                    settings.write(f"pgraft.{name}_file = '{folder / file}'\n")
        for server in SERVERS:
            self.start(server)

    def address(self, server: int) -> str:
        return f"{super().address(server)} host={self.folder(server)}"

    def complete_primary(self) -> int | None:
        leaders = (it for it in SERVERS if self.libpq.query(self.connection(it), "SELECT pgraft_is_leader()") == ["t"])
        return next(leaders, None)

    def fill(self, keys: int) -> None:
        """Adds keys until there is this number."""
        statements = [
            f"""SET pgraft.request_timeout = '1min'; SELECT count(pgraft_kv_txn('[]', puts, '[]')) FROM (
                SELECT jsonb_agg(jsonb_build_object('put', jsonb_build_object('key', 'key/' || n, 'value', {VALUE}))) AS puts
                FROM generate_series({self.keys + 1}, {keys}) n WHERE n / 128 % 4 = {client} GROUP BY n / 128) batches"""
            for client in range(4)
        ]
        with ThreadPoolExecutor() as clients:
            list(clients.map(functools.partial(self.libpq.query, self.connection(self.primary())), statements))
        self.keys = keys


class Table(Plain):
    def address(self, server: int) -> str:
        return f"host={self.folder(server)} port={SQL_PORT}"


def rates(pgraft: Embedded, flags: argparse.Namespace, delays: list[int]) -> None:
    def measure(clients: int, product: Product) -> float:
        return rate(product, clients, flags.seconds, f"--file={product.home}/script")[0]

    table = Table(pgraft.programs)
    both: list[Product] = [pgraft, table]
    with table.created():
        with table.libpq.connect(table.connection(1)) as query:
            query("CREATE TABLE kv (key text PRIMARY KEY, value text); CREATE TABLE locks (id int PRIMARY KEY, n bigint)")
            query(f"INSERT INTO kv SELECT 'key/' || n, {VALUE} FROM generate_series(1, {pgraft.keys}) n")
            query("INSERT INTO locks SELECT n, 0 FROM generate_series(0, 7) n")
            query("VACUUM ANALYZE kv")
        os.sync()
        print_head("pgraft, table", "round trip", "clients", "pgraft: per second", "table: per second", "ratio")
        for delay in delays:
            with distance(both, delay):
                for part, title, statements, numbers in ROWS:
                    pgraft.environment["PGOPTIONS"] = "-c pgraft.read_consistency=lease" if part == "lease" else ""
                    for product, statement in zip(both, statements):
                        (product.home / "script").write_text(f"\\set n random(1, {pgraft.keys})\n{statement}\n")
                    for clients in numbers.get(delay, []) if part in flags.parts else []:
                        results = alternate(flags.rounds, both, functools.partial(measure, clients))
                        print_row(title, f"{delay} ms", clients, *compared(*results))


def count(pgraft: Embedded) -> None:
    leader = pgraft.primary()
    children = processes.children(processes.postmaster(pgraft.folder(leader)) or 0)
    worker = next(pid for pid in children if "pgraft worker" in processes.usage(pid)[1])
    Path(f"/proc/{worker}/clear_refs").write_text("5")  # resets the peak
    with pgraft.libpq.connect(pgraft.connection(leader)) as query:
        began = time.monotonic()
        if (found := query("SELECT count(*) FROM pgraft.kv")) != [str(pgraft.keys)]:
            raise Failure(f"count(*) is {found[0]}, but there are {pgraft.keys} keys")
        seconds, session = time.monotonic() - began, int(query("SELECT pg_backend_pid()")[0])
        print_row(f"{pgraft.keys:,}", f"{seconds:.3f}", *(f"{processes.peak_mib(it):.0f} MiB" for it in (session, worker)))


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench-sql", formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("seconds", type=positive, nargs="?", default=2, help="the length of one run")
    parser.add_argument("--rounds", type=positive, default=10, help="the number of runs of each system in a row")
    flags = parser.parse_args()
    try:
        flags.parts = some_of(PARTS)(",".join(os.environ.get("PGRAFT_BENCH_PARTS", "").split() or PARTS))
        sizes = sorted(map(positive, os.environ.get("PGRAFT_BENCH_KEYS", "").split())) or [10**4, 10**5, 10**6]
    except argparse.ArgumentTypeError as error:
        parser.error(f"in PGRAFT_BENCH_PARTS or PGRAFT_BENCH_KEYS, {error}")
    with command.folder() as home:
        programs = Programs(home, command.install_postgresql(os.environ.get("PGRAFT_BINDIR")))
        delays, pgraft = command.round_trips(), Embedded(programs, {})
        with pgraft.created():
            pgraft.fill(sizes[0])
            if flags.parts != ["count"]:
                rates(pgraft, flags, delays)
            if "count" in flags.parts:
                print_head("`count(*)` of keys", "seconds", "peak memory of the session", "peak memory of the worker")
                for keys in sizes:
                    pgraft.fill(keys)
                    count(pgraft)


main()
