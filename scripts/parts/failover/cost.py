"""The parts of scripts/bench-failover that compare a product with plain synchronous replication."""

import contextlib
import functools
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import NamedTuple

from failover import line, processes
from failover.client import Failure, wait_for
from failover.measure import ROW_BYTES, ballast, fill, rate, touch_pages
from failover.products import SERVERS, Pgraft, Product
from failover.rounds import alternate, compared, print_head, print_row, progress, ratio

# Otherwise the plans for the small tables depend on how far these have grown, and differ between the clusters.
OPTIONS = "--enable_seqscan=off --shared_buffers=512MB --max_wal_size=4GB --checkpoint_timeout=1h --autovacuum=off"
MANAGER, SENDERS, REST = "primary: outside of PostgreSQL", "primary: WAL senders", "primary: backends and the rest"
STANDBYS = "both standbys"


class Run(NamedTuple):
    per_second: float
    microseconds: dict[str, float]  # of CPU time for one transaction

    def of_primary(self) -> float:
        return sum(self.microseconds[kind] for kind in (MANAGER, SENDERS, REST))


def cpu_microseconds(product: Product, primary: int) -> Counter[str]:
    used: Counter[str] = Counter()
    for server in SERVERS:
        for pid in processes.family(product.roots(server)):
            name, title, microseconds = processes.usage(pid)
            kind = MANAGER if name != "postgres" else SENDERS if "walsender" in title else REST
            used[kind if server == primary else STANDBYS] += microseconds
    return used


@contextlib.contextmanager
def own_core(products: list[Product]) -> Iterator[None]:
    """The primaries get one core, as on a computer of their own. The standbys and the client share the others."""
    cores = os.sched_getaffinity(0)
    if len(cores) < 2:
        raise Failure("the part pgbench needs 2 cores, but may use only 1")
    first = {min(cores)}
    for product in products:
        primary = product.primary()
        for server in SERVERS:
            processes.pin(product.roots(server), first if server == primary else cores - first)
    os.sched_setaffinity(0, cores - first)
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def run(primaries: dict[Product, int], clients: int, seconds: int, product: Product) -> Run:
    primary = primaries[product]
    before = cpu_microseconds(product, primary)
    per_second, count = rate(product, clients, seconds, server=primary)
    time.sleep(0.1)  # The time of a backend is in no sum while the postmaster collects it.
    used = cpu_microseconds(product, primary) - before
    await_replay(functools.partial(product.libpq.query, product.connection(primary)))
    return Run(per_second, {kind: used[kind] / count for kind in (MANAGER, SENDERS, REST, STANDBYS)})


def throughput(name: str, both: list[Product], scale: int, seconds: int, rounds: int, delays: list[int]) -> None:
    results: dict[str, list[list[Run]]] = {}
    for product in both:
        product.environment["PGRAFT_POSTGRES_OPTIONS"] = OPTIONS
    with both[0].created(), both[1].created():
        for product in both:
            fill(product, scale)
            touch_pages(product, scale)
            product.libpq.query(product.connection(product.primary()), "VACUUM ANALYZE")
            rate(product, 16, seconds)
        os.sync()
        primaries = {product: product.primary() for product in both}
        print_head("pgbench: round trip, clients", f"`{name}`: per second", "`ANY 1`: per second", "ratio", "ratio of the primary's CPU time")
        for delay in delays:
            with own_core(both), distance(both, delay):
                for clients in (1, 16):
                    title = f"{delay} ms, {clients}"
                    results[title] = alternate(rounds, both, functools.partial(run, primaries, clients, seconds))
                    rates = [[one.per_second for one in runs] for runs in results[title]]
                    times = [[one.of_primary() for one in runs] for runs in results[title]]
                    print_row(title, *compared(*rates), ratio(*times))
    print_head(f"µs of CPU time for a transaction, `{name}` / `ANY 1`", *results)
    for kind in (MANAGER, SENDERS, REST, STANDBYS):
        means = [[sum(one.microseconds[kind] for one in runs) / rounds for runs in pair] for pair in results.values()]
        print_row(kind, *(f"{ours:.0f} / {theirs:.0f}" for ours, theirs in means))


@contextlib.contextmanager
def distance(products: list[Product], milliseconds: int) -> Iterator[None]:
    if milliseconds == 0:
        yield
        return
    with line.delayed([condition for product in products for condition in product.client_packets()]) as seconds:
        progress(f"  the measured round trip is {seconds * 1000:.2f} ms")
        yield


def await_replay(query: Callable[[str], list[str]]) -> None:
    behind = "SELECT FROM pg_stat_replication WHERE replay_lsn < pg_current_wal_lsn() - 100000"
    wait_for("the standbys have replayed", lambda: query(f"SELECT EXISTS ({behind})") == ["f"])


def bulk(name: str, both: list[Product], megabytes: int, rounds: int) -> None:
    def speed(one: Product) -> float:
        with one.libpq.connect(one.connection(one.primary())) as query:
            query("DROP TABLE IF EXISTS ballast; CREATE TABLE ballast (filler text)")
            began = time.monotonic()
            query(ballast(megabytes * 10**6 // ROW_BYTES))
            seconds = time.monotonic() - began
            # The other cluster must not pay for the work that is left.
            query("DROP TABLE ballast")
            query("CHECKPOINT")
            await_replay(query)
        os.sync()
        return megabytes / seconds

    with both[0].created(), both[1].created():
        print_head("bulk load", f"`{name}`: MB per second", "`ANY 1`: MB per second", "ratio")
        print_row(f"one `INSERT` of {megabytes} MB", *compared(*alternate(rounds, both, speed)))


def shares(primaries: dict[Product, int], seconds: int, statement: str | None) -> list[str]:
    """The cells with the percentages of a core, for the primaries and for a standby."""
    before = [cpu_microseconds(*it) for it in primaries.items()]
    for _ in range(seconds // 10):
        for product, primary in primaries.items():
            if statement:
                product.libpq.query(product.connection(primary), statement)
        time.sleep(10)
    used = [cpu_microseconds(*it) - earlier for it, earlier in zip(primaries.items(), before)]
    columns = [sum(it.values()) - it[STANDBYS] for it in used], [it[STANDBYS] // 2 for it in used]
    return [" / ".join(f"{it / seconds / 10**4:.1f}" for it in column) for column in columns]


def idle(name: str, both: list[Product], seconds: int) -> None:
    with both[0].created(), both[1].created():
        primaries = {product: product.primary() for product in both}
        print_head(f"% of a core at rest, `{name}` / `ANY 1`", "primary", "a standby")
        for databases in (1, 200):
            for product, primary in primaries.items():
                with product.libpq.connect(product.connection(primary)) as query:
                    for number in range(1, databases):
                        query(f"CREATE DATABASE d{number}")
                        # Autovacuum skips a database until its first session, and only pgraft opens one by itself.
                        product.libpq.query(f"{product.connection(primary)} dbname=d{number}", "TABLE pg_am")
                    query("CHECKPOINT")
                    await_replay(query)
                for server in SERVERS:  # After a reload, pgraft checks ten databases per second.
                    processes.send(product.roots(server)[:1] if isinstance(product, Pgraft) else [], signal.SIGHUP)
            os.sync()
            time.sleep(20 + databases / 5)
            title = f"{databases} database{'s' * (databases > 1)}"
            print_row(title, *shares(primaries, seconds, None))
        print_row(f"{title}, a commit every 10 s", *shares(primaries, seconds, "COMMENT ON DATABASE d1 IS 'used'"))
