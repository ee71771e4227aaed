"""The parts of scripts/bench-failover. Each starts its own servers, and returns cells of the table by their row."""

import os
import random
import re
import shutil
import statistics
import subprocess
import threading
import time

from failover.client import Failure, Writer
from failover.products import SERVERS, Pgraft, Product
from failover.rounds import progress

Cells = dict[str, str]
ROW_BYTES = 2048


def writer_of(product: Product) -> Writer:
    return Writer(product.libpq, product.connection(product.primary()), [product.connection(one) for one in SERVERS])


def summary(seconds: list[float]) -> str:
    return f"{statistics.median(seconds):.2f}, {max(seconds):.2f} s"


def kill(product: Product, writer: Writer, primary: int) -> float:
    began = time.monotonic()
    product.kill(primary)
    seconds = writer.next_commit() - began
    product.start(primary)
    return seconds


def freeze(product: Product, writer: Writer, primary: int) -> float:
    began = time.monotonic()
    with product.frozen(primary):
        return writer.next_commit() - began


def switch(product: Product, writer: Writer, _primary: int) -> float:
    began = time.monotonic()
    product.switch()
    return writer.longest_pause(began)


FAULTS = {
    "kill": (kill, "kill of the primary to the next commit: median, maximum"),
    "freeze": (freeze, "freeze of the primary to the next commit: median, maximum"),
    "switch": (switch, "pause at a switchover: median, maximum"),
}


def faults(product: Product, names: list[str], runs: int) -> Cells:
    """Fails if pgraft loses a commit."""
    cells = {"runs of each fault": str(runs)}
    with product.created():
        writer = writer_of(product)
        with writer:
            for name in names:
                fault, title = FAULTS[name]
                seconds = []
                for run in range(runs):
                    product.primary()
                    writer.next_commit()
                    time.sleep(1 + random.uniform(0, product.period_s))
                    old = product.primary()
                    seconds.append(fault(product, writer, old))
                    new = product.primary()
                    progress(f"  {name} {run + 1} of {runs}: {seconds[-1]:.2f} s, node{old} to node{new}")
                cells[title] = summary(seconds)
        lost = writer.lost(product.connection(product.primary()))
        progress(f"  {lost} of {len(writer.commits):,} acknowledged commits are lost")
        if lost and isinstance(product, Pgraft):
            raise Failure("pgraft has lost acknowledged commits")
    return cells


def pgbench(product: Product, *flags: str, server: int | None = None) -> tuple[bool, str]:
    """With --select-only, it runs on a standby. `server` saves the search for the primary."""
    primary = server or product.primary()
    target = product.connection(primary % 3 + 1 if "--select-only" in flags else primary, "any")
    return product.attempt(product.programs.bindir / "pgbench", *flags, target)


def fill(product: Product, scale: int) -> None:
    succeeded, output = pgbench(product, "--initialize", "--quiet", f"--scale={scale}")
    if not succeeded:
        raise Failure(output)
    product.libpq.query(product.connection(product.primary()), "CHECKPOINT")


def touch_pages(product: Product, scale: int) -> None:
    """The first change of a page after a checkpoint writes all of it into the WAL. A page has 61 rows."""
    rows = f"aid IN (SELECT generate_series(1, {scale * 100_000}, 61))"
    product.libpq.query(product.connection(product.primary()), f"UPDATE pgbench_accounts SET bid = bid WHERE {rows}")


def load(product: Product, clients: int, seconds: int, *flags: str, server: int | None = None) -> tuple[bool, str]:
    jobs = min(clients, len(os.sched_getaffinity(0)))
    flags = ("--no-vacuum", "--protocol=prepared", f"-c{clients}", f"-j{jobs}", f"-T{seconds}", *flags)
    return pgbench(product, *flags, server=server)


def rate(product: Product, clients: int, seconds: int, *flags: str, server: int | None = None) -> tuple[float, int]:
    """The transactions per second, and their number."""
    succeeded, output = load(product, clients, seconds, *flags, server=server)
    found = re.search(r"processed: ([0-9]+).*\ntps = ([0-9.]+)", output, re.DOTALL)
    if not succeeded or not found:
        raise Failure(output)
    return float(found[2]), int(found[1])


def dirty(product: Pgraft, scale: int, rounds: int) -> Cells:
    """Kills a primary under pgbench, when all its tables are in dirty buffers."""
    options = f"--shared_buffers={scale * 20}MB --max_wal_size=8GB --checkpoint_timeout=1h"
    product.environment["PGRAFT_POSTGRES_OPTIONS"] = options
    pauses, returns = [], []
    with product.created():
        fill(product, scale)
        writer = writer_of(product)
        with writer:
            for _ in range(rounds):
                old = product.primary()
                touch_pages(product, scale)
                clients = threading.Thread(target=load, args=(product, 16, 60))
                clients.start()
                time.sleep(5 + random.uniform(0, product.period_s))
                began = time.monotonic()
                pauses.append(kill(product, writer, old))
                clients.join()
                product.primary()
                returns.append(time.monotonic() - began - pauses[-1])
                progress(f"  pause: {pauses[-1]:.2f} s; node{old} is back after {returns[-1]:.1f} s")
        if lost := writer.lost(product.connection(product.primary())):
            raise Failure(f"{lost} acknowledged commits are lost")
    return {
        "kill with dirty buffers to the next commit: median, maximum": summary(pauses),
        "start of this server to an open standby: median, maximum": summary(returns),
    }


def ballast(rows: int) -> str:
    """PostgreSQL does not compress these rows."""
    return f"INSERT INTO ballast SELECT repeat('x', 1900) FROM generate_series(1, {rows})"


def takeovers(product: Pgraft, scale: int, seconds: int) -> Cells:
    with product.created():
        fill(product, scale)
        epoch, aborted = product.status()["epoch"], 0
        loops = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in os.sched_getaffinity(0)]
        try:
            end = time.monotonic() + seconds
            while (left := round(end - time.monotonic())) > 0:
                succeeded, output = load(product, 16, left)
                if not succeeded:
                    aborted += 1
                    progress(f"  pgbench was aborted: {output.strip()}")
        finally:
            for loop in loops:
                loop.kill()
                loop.wait()
        product.primary()
        return {
            f"takeovers in {seconds} s of pgbench with all cores busy": str(product.status()["epoch"] - epoch),
            "aborts of pgbench in this time": str(aborted),
            "peak memory of pgraft run in this time": f"{product.peak_mib():.0f} MiB",
        }


def memory(product: Pgraft, megabytes: int) -> Cells:
    needed = 3 * (megabytes + min(megabytes, 1500)) * 10**6  # with the WAL
    if shutil.disk_usage(product.programs.home).free < needed:
        raise Failure(f"{product.programs.home} needs {needed // 10**6} MB of free space; choose a smaller --copy-mb")
    with product.created():
        idle = product.peak_mib()
        with product.libpq.connect(product.connection(product.primary())) as run:
            run("CREATE TABLE ballast (filler text)")
            while (size := int(run("SELECT pg_relation_size('ballast')")[0])) < megabytes * 10**6:
                run(ballast(min(50_000, (megabytes * 10**6 - size) // ROW_BYTES + 1)))
        written, standby = product.peak_mib(), product.primary() % 3 + 1
        product.kill(standby)
        shutil.rmtree(product.pgdata(standby))
        began = time.monotonic()
        product.start(standby)
        product.primary(seconds=300 + megabytes)
        progress(f"  node{standby} has copied {megabytes} MB in {time.monotonic() - began:.0f} s")
        return {
            "peak memory of pgraft run after the first start": f"{idle:.0f} MiB",
            f"the same after replicating and copying {megabytes:,} MB": f"{max(written, product.peak_mib()):.0f} MiB",
        }
