"""The disturbances of the part twin. Each one fails unless it has observed its effect."""

import contextlib
import random
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple

from failover import processes
from failover.client import Failure, SqlError, Writer, wait_for
from failover.hardware import Hardware
from failover.measure import ROW_BYTES, ballast
from failover.products import SERVERS, Plain, Product

SHORT_S = 1.5  # Three quarters of the default of failover_after.
WATCH_S = 2.3  # A failover would have begun by then.
BACKLOG_S = 3
# To begin and to end a disturbance takes time, too. The longest ones exceed the limits of 10 s.
LENGTHS_S = [(0.5, 1.1)] * 3 + [(1.1, SHORT_S - 0.1)] * 4 + [(1.6, 2.5), (2.5, 6), (10.5, 12.5)]
SLOW_BYTES_PER_S, BULK_BYTES_PER_S = 250_000, 8_000_000
TABLES = "CREATE TABLE ballast (filler text); CREATE TABLE report (line text)"
# The servers, counted from the primary.
TARGETS = {"primary": [0], "standby": [1], "standbys": [1, 2], "all": [0, 1, 2]}


@dataclass
class Scene:
    """One disturbance of one cluster."""

    product: Product
    hardware: Hardware
    writer: Writer
    primary: int
    servers: list[int]
    seconds: float
    failed_statements: int = 0
    rested_s: float = 0

    def hold(self, fault: contextlib.AbstractContextManager[None]) -> None:
        """A busy computer can lengthen a fault, so this notes the real time."""
        with fault:
            began = time.monotonic()
            time.sleep(self.seconds)
        self.seconds = time.monotonic() - began

    def query(self, server: int, statement: str) -> list[str]:
        return self.product.libpq.query(self.product.connection(server, "any"), statement)

    def attempt(self, server: int, statement: str) -> list[str] | None:
        try:
            return self.query(server, statement)
        except SqlError:
            self.failed_statements += 1
            return None


def gap(scene: Scene) -> None:
    scene.hold(scene.hardware.cut(scene.servers))
    # Without commits, plain replication can have nothing to send.
    if not scene.hardware.take_losses() and not (scene.rested_s and isinstance(scene.product, Plain)):
        raise Failure("the gap has lost no packet")


def quiet_gap(scene: Scene) -> None:
    """Nobody writes, so that no WAL shows the standbys that the primary is alive."""
    lead_s = 0.2
    scene.rested_s = lead_s + max(WATCH_S, scene.seconds)
    scene.writer.rests_until = time.monotonic() + scene.rested_s
    time.sleep(lead_s)
    gap(scene)


def pause(scene: Scene) -> None:
    @contextlib.contextmanager
    def frozen() -> Iterator[None]:
        with scene.product.frozen(*scene.servers):
            yield
            if not all(processes.is_frozen(processes.postmaster(scene.product.pgdata(it)) or 0) for it in scene.servers):
                raise Failure("a paused server runs")

    scene.hold(frozen())


def with_backlog(fault: Callable[[Scene], None]) -> Callable[[Scene], None]:
    """The replay on both standbys is behind until some time after the fault."""

    def apply(scene: Scene) -> None:
        standbys = [it for it in SERVERS if it != scene.primary]
        pids = processes.family(pid for it in standbys for pid in scene.product.roots(it))
        replays = processes.freeze(pid for pid in pids if "startup" in processes.usage(pid)[1])
        try:
            behind = "SELECT 1 FROM pg_stat_replication WHERE replay_lsn < flush_lsn AND sync_state <> 'sync'"
            wait_for("the replay is behind", lambda: len(scene.query(scene.primary, behind)) == len(replays) == 2, 20, 0.02)
            fault(scene)
            time.sleep(BACKLOG_S)
        finally:
            processes.send(replays, signal.SIGCONT)

    return apply


def stall(scene: Scene) -> None:
    scene.hold(scene.hardware.stalled(scene.servers))


def slow_link(scene: Scene) -> None:
    """An INSERT keeps the link full."""
    with ThreadPoolExecutor() as threads, scene.hardware.slowed(scene.primary, scene.servers, SLOW_BYTES_PER_S):
        threads.submit(scene.attempt, scene.primary, ballast(round(scene.seconds * SLOW_BYTES_PER_S / ROW_BYTES)))
        time.sleep(scene.seconds)


def bulk_load(scene: Scene) -> None:
    rows = round(scene.seconds * BULK_BYTES_PER_S / ROW_BYTES)
    size = scene.attempt(scene.primary, f"TRUNCATE ballast; {ballast(rows)}; SELECT pg_relation_size('ballast')")
    if size and int(size[0]) < rows * ROW_BYTES:
        raise Failure(f"the bulk load has written only {size[0]} bytes")


def long_query(scene: Scene) -> None:
    """The replay waits for the query's lock. The query's time begins when it sees that."""
    query = f"""DO $$ BEGIN
        PERFORM FROM report;
        WHILE NOT EXISTS (SELECT FROM pg_locks WHERE relation = 'report'::regclass AND NOT granted) LOOP
            PERFORM pg_sleep(0.02);
        END LOOP;
        PERFORM pg_sleep({scene.seconds});
    END $$"""
    locks = "SELECT 1 FROM pg_locks WHERE relation = 'report'::regclass"
    limit_s, began = round(scene.seconds) + 30, time.monotonic()
    with ThreadPoolExecutor() as threads:
        for server in scene.servers:
            threads.submit(scene.attempt, server, f"SET statement_timeout = '{limit_s}s'; {query}")
        wait_for("the queries run", lambda: all(scene.query(it, locks) for it in scene.servers), 20, 0.02)
        scene.attempt(scene.primary, "TRUNCATE report")
    if time.monotonic() - began > limit_s:
        raise Failure("the long query has not delayed the replay")


class Kind(NamedTuple):
    apply: Callable[[Scene], None]
    targets: list[str]
    blocks: bool = False  # Whether the writer must wait if it needs one of the targets.


KINDS = {
    "gap": Kind(gap, ["primary", "standby", "all"], blocks=True),
    "quiet gap": Kind(quiet_gap, ["primary", "all"]),
    "gap with backlog": Kind(with_backlog(gap), ["primary"], blocks=True),
    "pause": Kind(pause, list(TARGETS), blocks=True),
    "pause with backlog": Kind(with_backlog(pause), ["primary"], blocks=True),
    "stall": Kind(stall, list(TARGETS), blocks=True),
    "slow link": Kind(slow_link, ["standby", "standbys"]),
    "bulk load": Kind(bulk_load, ["primary"]),
    "query": Kind(long_query, ["standby", "standbys"]),
}


class Disturbance(NamedTuple):
    kind: str
    target: str
    seconds: float


def draw(seed: int, number: int) -> Disturbance:
    """Each kind comes with each target and each length, before any is repeated."""
    deck = [(name, target, length) for name, kind in KINDS.items() for target in kind.targets for length in LENGTHS_S]
    random.Random(seed).shuffle(deck)
    name, target, length = deck[number % len(deck)]
    return Disturbance(name, target, random.Random(f"{seed} {number}").uniform(*length))
