"""scripts/bench-sql: compares pgraft's SQL functions with a table on a primary with one synchronous standby of two."""

import argparse
import contextlib
import functools
import os
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

from failover import command, processes
from failover.client import Failure
from failover.command import positive, some_of
from failover.cost import distance
from failover.measure import fill, rate
from failover.products import SERVERS, SQL_PORT, Pgraft, Plain, Product, Programs
from failover.rounds import alternate, compared, print_head, print_row

PARTS = ["put", "get", "lease", "lock", "writer", "run", "grant", "hooks", "count"]
KEY, VALUE = "'key/' || :n", "repeat('v', 100)"
PUT = f"SELECT pgraft_kv_put({KEY}, {VALUE})", f"INSERT INTO kv VALUES ({KEY}, {VALUE}) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
GET = f"SELECT pgraft_kv_get({KEY})", f"SELECT value FROM kv WHERE key = {KEY}"
LOCKS = "SELECT pgraft_xact_lock('job ' || :client_id)", "UPDATE locks SET n = n + 1 WHERE id = :client_id"
LOCK = "SELECT pgraft_xact_lock('job')", "UPDATE locks SET n = n + 1 WHERE id = 0"
GRANTS = 1000


@dataclass(frozen=True)
class Row:
    part: str
    title: str
    statements: tuple[str, str]  # with pgraft, and with the table
    clients: dict[int, list[int]]  # for each round trip
    options: str = ""
    has_writer: bool = False


PUTS = Row("put", "`pgraft_kv_put`, upsert", PUT, {0: [1, 16, 64], 1: [1, 16]})
GETS = Row("get", "`pgraft_kv_get`, `SELECT` by primary key", GET, {0: [1, 16], 1: [16]})
LEASE = Row("lease", "`pgraft_kv_get` with a lease, `SELECT`", GET, {0: [1, 16]}, "-c pgraft.read_consistency=lease")
OWN_LOCKS = Row("lock", "`pgraft_xact_lock`, `UPDATE`; a name each", LOCKS, {0: [8], 1: [8]})
ROWS = [
    PUTS,
    GETS,
    LEASE,
    *(replace(it, part="writer", title=f"{it.title}; beside a writer", clients={0: [16]}, has_writer=True) for it in (GETS, LEASE)),
    OWN_LOCKS,
    Row("lock", "`pgraft_xact_lock`, `UPDATE`; one name", LOCK, {0: [8]}),
]


@dataclass(frozen=True)
class Load:
    """The clients of one row on one cluster."""

    product: Product
    row: Row
    keys: int

    def script(self, name: str, statements: tuple[str, str]) -> str:
        statement = statements[isinstance(self.product, Table)]
        (self.product.home / name).write_text(f"\\set n random(1, {self.keys})\n{statement}\n")
        return f"--file={self.product.home / name}"

    def warm_up(self) -> None:
        """The table is in memory from the start. Keys get there with their first read."""
        if isinstance(self.product, Keys) and self.row.statements == GET:
            reads = f"SELECT count(pgraft_kv_get('key/' || n)) FROM generate_series(1, {self.keys}) n"
            self.product.libpq.query(self.product.connection(self.product.primary()), f"SET pgraft.read_consistency = lease; {reads}")

    def rate(self, clients: int, seconds: int) -> float:
        self.product.environment["PGOPTIONS"] = self.row.options
        run = functools.partial(rate, self.product, server=self.product.primary())
        with ThreadPoolExecutor() as beside:
            writer = beside.submit(run, 1, seconds, self.script("writer", PUT)) if self.row.has_writer else None
            result = run(clients, seconds, self.script("script", self.row.statements))[0]
            if writer:
                writer.result()
        return result


class Keys(Pgraft):
    """Servers under `pgraft run`, with keys."""

    keys = 0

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


class Embedded(Keys):
    """The servers of `scripts/cluster` without failover. The leader counts as the primary."""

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


class Table(Plain):
    uses_tcp = False

    def address(self, server: int) -> str:
        return super().address(server) if self.uses_tcp else f"host={self.folder(server)} port={SQL_PORT}"

    def fill(self, keys: int) -> None:
        with self.libpq.connect(self.connection(1)) as query:
            query("CREATE TABLE kv (key text PRIMARY KEY, value text); CREATE TABLE locks (id int PRIMARY KEY, n bigint)")
            query(f"INSERT INTO kv SELECT 'key/' || n, {VALUE} FROM generate_series(1, {keys}) n")
            query("INSERT INTO locks SELECT n, 0 FROM generate_series(0, 7) n")
            query("VACUUM ANALYZE kv")


def compare(loads: list[Load], clients: int, flags: argparse.Namespace) -> list[str]:
    loads[0].warm_up()
    return compared(*alternate(flags.rounds, loads, lambda load: load.rate(clients, flags.seconds)))


def rates(pgraft: Keys, table: Table, rows: list[Row], flags: argparse.Namespace, delays: list[int]) -> None:
    both: list[Product] = [pgraft, table]
    os.sync()
    title = "pgraft, table" if isinstance(pgraft, Embedded) else "under `pgraft run`, table"
    print_head(title, "round trip", "clients", "pgraft: per second", "table: per second", "ratio")
    for delay in delays:
        with distance(both, delay):
            for row in rows:
                for clients in row.clients.get(delay, []):
                    loads = [Load(product, row, pgraft.keys) for product in both]
                    print_row(row.title, f"{delay} ms", clients, *compare(loads, clients, flags))


def supervised(table: Table, keys: int, flags: argparse.Namespace) -> None:
    """The clients of both clusters use TCP."""
    pgraft, table.uses_tcp = Keys(table.programs, {}), True
    with pgraft.created():
        pgraft.fill(keys)
        rates(pgraft, table, [replace(it, clients={0: [1, 16]}) for it in (PUTS, GETS, LEASE)], flags, [0])
    table.uses_tcp = False


def grant(pgraft: Keys) -> None:
    with pgraft.libpq.connect(pgraft.connection(pgraft.primary())) as query:
        query("CREATE ROLE app; SELECT pgraft_grant('app', 'key/', 'write'), pgraft_grant('app', 'job', 'write')")
        query(f"CREATE ROLE other; SELECT count(pgraft_grant('other', 'other/' || n)) FROM generate_series(3, {GRANTS}) n")


def grants(pgraft: Keys, flags: argparse.Namespace) -> None:
    grant(pgraft)
    print_head(f"a role with one of {GRANTS:,} grants", "clients", "role: per second", "superuser: per second", "ratio")
    for row in PUTS, GETS, LEASE, OWN_LOCKS:
        loads = [Load(pgraft, it, pgraft.keys) for it in (replace(row, options=f"{row.options} -c role=app"), row)]
        for clients in row.clients[0][:2]:
            print_row(row.title.split(",")[0], clients, *compare(loads, clients, flags))


def hooks(both: list[Product], flags: argparse.Namespace) -> None:
    """The cost of the extension for queries that do not use it."""

    def measure(clients: int, product: Product) -> float:
        product.environment["PGOPTIONS"] = ""
        return rate(product, clients, flags.seconds, "--builtin=select-only")[0]

    for product in both:
        fill(product, 1)
    os.sync()
    print_head("`pgbench -S`", "with the extension: per second", "without: per second", "ratio")
    print_row("16 clients", *compared(*alternate(flags.rounds, both, functools.partial(measure, 16))))


def beside_table(pgraft: Keys, flags: argparse.Namespace, delays: list[int]) -> None:
    table = Table(pgraft.programs)
    with table.created():
        table.fill(pgraft.keys)
        if rows := [row for row in ROWS if row.part in flags.parts]:
            rates(pgraft, table, rows, flags, delays)
        if "run" in flags.parts:
            supervised(table, pgraft.keys, flags)
        if "hooks" in flags.parts:
            hooks([pgraft, table], flags)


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
            if set(flags.parts) - {"grant", "count"}:
                beside_table(pgraft, flags, delays)
            if "grant" in flags.parts:
                grants(pgraft, flags)
            if "count" in flags.parts:
                print_head("`count(*)` of keys", "seconds", "peak memory of the session", "peak memory of the worker")
                for keys in sizes:
                    pgraft.fill(keys)
                    count(pgraft)


if __name__ == "__main__":
    main()
