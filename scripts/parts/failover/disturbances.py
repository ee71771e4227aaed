"""The disturbances of the part twin. Each one fails unless it has observed its effect."""

import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple

from failover import processes
from failover.client import Failure, SqlError, wait_for
from failover.hardware import Hardware
from failover.measure import ROW_BYTES, ballast
from failover.products import Product

SHORT_S = 1.5  # Three quarters of the default of failover_after.
SLOW_BYTES_PER_S, BULK_BYTES_PER_S = 250_000, 8_000_000
TABLES = "CREATE TABLE ballast (filler text); CREATE TABLE report (line text)"
# The servers, counted from the primary.
TARGETS = {"primary": [0], "standby": [1], "standbys": [1, 2], "all": [0, 1, 2]}


@dataclass
class Scene:
    """One disturbance of one cluster."""

    product: Product
    hardware: Hardware
    primary: int
    servers: list[int]
    seconds: float
    failed_statements: int = 0

    def query(self, server: int, statement: str) -> list[str]:
        return self.product.libpq.query(self.product.connection(server, "any"), statement)

    def attempt(self, server: int, statement: str) -> list[str] | None:
        try:
            return self.query(server, statement)
        except SqlError:
            self.failed_statements += 1
            return None


def gap(scene: Scene) -> None:
    with scene.hardware.cut(scene.servers):
        time.sleep(scene.seconds)


def pause(scene: Scene) -> None:
    with scene.product.frozen(*scene.servers):
        time.sleep(scene.seconds)
        if not all(processes.is_frozen(processes.postmaster(scene.product.pgdata(it)) or 0) for it in scene.servers):
            raise Failure("a paused server runs")


def stall(scene: Scene) -> None:
    with scene.hardware.stalled(scene.servers):
        time.sleep(scene.seconds)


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
    blocks: bool = False  # Whether the targets can confirm nothing meanwhile.


KINDS = {
    "gap": Kind(gap, ["primary", "standby", "all"], blocks=True),
    "pause": Kind(pause, list(TARGETS), blocks=True),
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
    """It depends on no earlier one, so that it can be repeated alone."""
    dice = random.Random(f"{seed} {number}")
    kind = dice.choices(list(KINDS), [3 if it.blocks else 1 for it in KINDS.values()])[0]
    # To begin and to end a disturbance takes time, too.
    short, long = dice.uniform(0.5, SHORT_S - 0.05), 1.6 * 8 ** dice.random() ** 1.5
    return Disturbance(kind, dice.choice(KINDS[kind].targets), short if dice.random() < 0.7 else long)
