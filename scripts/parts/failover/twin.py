"""The part of scripts/bench-failover that gives the same disturbances to pgraft and to plain replication, at the same time."""

import contextlib
import dataclasses
import itertools
import re
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from failover import hardware
from failover.client import Failure, SqlError, Writer, wait_for
from failover.disturbances import (
    KINDS,
    SHORT_S,
    TABLES,
    TARGETS,
    WATCH_S,
    Disturbance,
    Scene,
    draw,
)
from failover.hardware import Hardware
from failover.products import SERVERS, Plain, Product, Programs
from failover.rounds import print_head, print_row, progress

WRITE_EVERY_S, READ_EVERY_S = 0.04, 0.2
OUTAGE_S_MIN = 0.25  # A shorter time between two commits does not count.
EXTRA_S_MAX = 2
SESSIONS, STATEMENTS, RESTARTS, COPIES, FAILOVERS = "ended sessions", "failed queries", "restarts", "copies", "failovers"
EVENTS = [SESSIONS, STATEMENTS, RESTARTS, COPIES, FAILOVERS]
LOGGED = {RESTARTS: rb"starting PostgreSQL \d", COPIES: rb"copying .* from node"}


class Outcome(NamedTuple):
    waited_s: float
    events: Counter[str]

    def __str__(self) -> str:
        return ", ".join([f"{self.waited_s:.2f} s", *(f"{name}: {count}" for name, count in self.events.items())])


class Result(NamedTuple):
    kind: str
    is_short: bool
    ours: Outcome
    theirs: Outcome

    def extra_s(self) -> float:
        return 0 if self.ours.events[FAILOVERS] else max(0, self.ours.waited_s - self.theirs.waited_s)

    def misses_goal(self) -> bool:
        is_harmed = any(self.ours.events[it] for it in (SESSIONS, RESTARTS, COPIES, FAILOVERS))
        return (self.is_short and is_harmed) or self.extra_s() > EXTRA_S_MAX


class Session(threading.Thread):
    """A client that keeps its connection. It reads at this interval, and when it is checked."""

    def __init__(self, product: Product, server: int, every_s: float | None) -> None:
        super().__init__(daemon=True)
        self.libpq, self.connection, self.every_s = product.libpq, product.connection(server, "any"), every_s
        self.wake, self.is_wanted, self.ended, self.worked_at = threading.Event(), True, 0, 0.0

    def run(self) -> None:
        while self.is_wanted:
            with contextlib.suppress(SqlError), self.libpq.connect(self.connection) as query:
                try:
                    while self.is_wanted:
                        self.wake.clear()
                        sent = time.monotonic()
                        query("SELECT 1")
                        self.worked_at = sent
                        self.wake.wait(self.every_s)
                except SqlError:
                    self.ended += 1
            time.sleep(READ_EVERY_S)

    def check(self) -> None:
        now = time.monotonic()
        self.wake.set()
        wait_for("a session works", lambda: self.worked_at > now, pause=0.005)

    def stop(self) -> None:
        self.is_wanted = False
        self.wake.set()


class Twin:
    """A running cluster with its clients: a writer, and on each server a reader and an idle session."""

    def __init__(self, product: Product, hardware: Hardware) -> None:
        self.product, self.hardware, self.primary = product, hardware, product.primary()
        primary = product.connection(self.primary)
        product.libpq.query(primary, TABLES)
        self.writer = Writer(product.libpq, primary, [product.connection(it) for it in SERVERS], WRITE_EVERY_S)
        self.sessions = [Session(product, server, every_s) for server in SERVERS for every_s in (READ_EVERY_S, None)]
        self.events: Counter[str] = Counter()
        self.reported: Counter[str] = Counter()
        self.reported_commits = 1

    def disturb(self, disturbance: Disturbance) -> Scene:
        servers = [(self.primary - 1 + it) % len(SERVERS) + 1 for it in TARGETS[disturbance.target]]
        scene, began = Scene(self.product, self.hardware, self.writer, self.primary, servers, disturbance.seconds), time.monotonic()
        KINDS[disturbance.kind].apply(scene)
        self.events[STATEMENTS] += scene.failed_statements
        time.sleep(max(0, began + WATCH_S - time.monotonic()))
        return scene

    def settle(self) -> None:
        """Waits until all servers have a new commit, and all sessions work."""
        product = self.product
        self.writer.next_commit()
        row = f"SELECT 1 FROM numbers WHERE number = {self.writer.commits[-1].number}"
        connections = [product.connection(it, "any") for it in SERVERS]
        wait_for("all servers have a commit", lambda: all(product.libpq.query(it, row) for it in connections))
        before, self.primary = self.primary, product.primary()
        self.events[FAILOVERS] += before != self.primary
        for session in self.sessions:
            session.check()

    def outcome(self, rested_s: float = 0) -> Outcome:
        """All that has happened since the last call, so that a late effect counts, too."""
        logs = b"".join(it.read_bytes() for it in self.product.home.glob("node*.log"))
        for name, pattern in LOGGED.items():
            self.events[name] = len(re.findall(pattern, logs))
        self.events[SESSIONS] = self.writer.ended + sum(it.ended for it in self.sessions)
        events, self.reported = self.events - self.reported, self.events.copy()
        times = sorted(it.answered for it in self.writer.commits[self.reported_commits - 1 :])
        self.reported_commits += len(times) - 1
        pauses = (later - earlier for earlier, later in itertools.pairwise(times))
        return Outcome(max(0, sum(it for it in pauses if it >= OUTAGE_S_MIN) - rested_s), events)

    def check_counts(self) -> None:
        """Plants a fault that the counts must show: the primary fails, and loses its data."""
        self.product.kill(self.primary)
        shutil.rmtree(self.product.pgdata(self.primary))
        self.writer.next_commit()
        self.product.start(self.primary)
        self.settle()
        outcome = self.outcome()
        if not outcome.waited_s or not outcome.events >= Counter({SESSIONS: 3, RESTARTS: 1, COPIES: 1, FAILOVERS: 1}):
            raise Failure(f"the counts show only a part of a planted fault: {outcome}")


@contextlib.contextmanager
def running(create: Callable[[Programs], Product], programs: Programs, number: int) -> Iterator[Twin]:
    own = Hardware(programs.home, number)
    with own.created(), contextlib.ExitStack() as stack:
        product = create(dataclasses.replace(programs, disks=own.disks))
        product.environment["PGRAFT_POSTGRES_OPTIONS"] = "--max_wal_size=256MB"
        stack.enter_context(product.created())
        own.connect(product)
        twin = Twin(product, own)
        stack.enter_context(twin.writer)
        for session in twin.sessions:
            session.start()
            stack.callback(session.stop)
        twin.settle()
        yield twin
        if lost := twin.writer.lost(product.connection(twin.primary)):
            raise Failure(f"{lost} acknowledged commits are lost")


def compare(both: list[Twin], number: int, disturbance: Disturbance) -> Result:
    began, blocks = time.strftime("%T"), KINDS[disturbance.kind].blocks
    with ThreadPoolExecutor() as threads:
        scene, _ = threads.map(lambda it: it.disturb(disturbance), both)
        list(threads.map(Twin.settle, both))
    ours, theirs = (it.outcome(scene.rested_s) for it in both)
    result = Result(disturbance.kind, scene.seconds <= SHORT_S, ours, theirs)
    title = f"{number} at {began}: {disturbance.kind}, {disturbance.target}, {scene.seconds:.2f} s"
    progress(f"  {title} | pgraft: {ours} | ANY 1: {theirs}" + " | MISSED" * result.misses_goal())
    if blocks and disturbance.target != "standby" and theirs.waited_s < disturbance.seconds / 2:
        raise Failure(f"disturbance {number} has not stopped the commits of plain replication")
    return result


def print_table(results: list[Result]) -> None:
    def row(title: str, some: list[Result]) -> None:
        sides = [it.ours for it in some], [it.theirs for it in some]
        waited = " / ".join(f"{sum(it.waited_s for it in side):.0f}" for side in sides)
        counts = (" / ".join(str(sum(it.events[event] for it in side)) for side in sides) for event in EVENTS)
        print_row(title, len(some), waited, *counts, f"{max(map(Result.extra_s, some)):.1f} s", sum(map(Result.misses_goal, some)))

    print_head("`pgraft` / `ANY 1`", "number", "seconds without commits", *EVENTS, "longest extra wait", "misses")
    for is_short, kind in itertools.product((True, False), KINDS):
        if some := [it for it in results if (it.is_short, it.kind) == (is_short, kind)]:
            row(f"{kind}, {'short' if is_short else 'long'}", some)
    row("all", results)


def measure(pgraft: Callable[[Programs], Product], programs: Programs, seed: int, numbers: Sequence[int]) -> None:
    hardware.isolate()
    progress(f"  to repeat disturbance N alone: --products pgraft --parts twin --seed {seed} --only N")
    results: list[Result] = []
    with running(pgraft, programs, 0) as ours, running(Plain, programs, 1) as theirs:
        ours.outcome()
        theirs.outcome()
        try:
            results.extend(compare([ours, theirs], number, draw(seed, number)) for number in numbers)
        finally:
            if results:
                print_table(results)
        if any(map(Result.misses_goal, results)):
            logs = programs.home.with_name(f"{programs.home.name}.logs")
            logs.mkdir()
            for log in ours.product.home.glob("node*.log"):
                shutil.copy(log, logs)
            progress(f"  the logs are in {logs}")
        ours.check_counts()
