"""The parts of scripts/bench-failover. Each starts its own servers, and returns cells of the table by their row."""

import math
import os
import random
import re
import shutil
import statistics
import subprocess
import sys
import threading
import time

from failover.client import Failure, Writer, wait_for
from failover.products import SERVERS, Pgraft, Plain, Product

Cells = dict[str, str]
ROW_BYTES = 2048


def writer_of(product: Product) -> Writer:
    return Writer(product.libpq, product.connection(product.primary()), [product.connection(one) for one in SERVERS])


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def summary(seconds: list[float]) -> str:
    ordered = sorted(seconds)
    p50, p99 = (ordered[math.ceil(share * len(ordered)) - 1] for share in (0.5, 0.99))
    return f"{p50:.2f} / {p99:.2f} / {ordered[-1]:.2f} s ({len(ordered)} runs)"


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
    "kill": (kill, "kill of the primary to the next commit: p50 / p99 / max"),
    "freeze": (freeze, "freeze of the primary to the next commit: p50 / p99 / max"),
    "switch": (switch, "pause at a switchover: p50 / p99 / max"),
}


def faults(product: Product, names: list[str], runs: int) -> tuple[Cells, int]:
    """Also returns the number of lost commits."""
    cells: Cells = {}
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
    return {"acknowledged commits lost": f"{lost} of {len(writer.commits):,}"} | cells, lost


def pgbench(product: Product, *flags: str) -> tuple[bool, str]:
    """With --select-only, it runs on a standby."""
    primary = product.primary()
    target = product.connection(primary % 3 + 1 if "--select-only" in flags else primary, "any")
    return product.attempt(product.programs.bindir / "pgbench", *flags, target)


def fill(product: Product, scale: int) -> None:
    succeeded, output = pgbench(product, "--initialize", "--quiet", f"--scale={scale}")
    if not succeeded:
        raise Failure(output)
    product.libpq.query(product.connection(product.primary()), "CHECKPOINT")


def load(product: Product, clients: int, seconds: int, *flags: str) -> tuple[bool, str]:
    jobs = min(clients, len(os.sched_getaffinity(0)))
    return pgbench(product, "--no-vacuum", "--protocol=prepared", f"-c{clients}", f"-j{jobs}", f"-T{seconds}", *flags)


def rate(product: Product, clients: int, seconds: int, *flags: str) -> float:
    succeeded, output = load(product, clients, seconds, *flags)
    found = re.search(r"^tps = ([0-9.]+)", output, re.MULTILINE)
    if not succeeded or not found:
        raise Failure(output)
    return float(found[1])


def throughput(product: Product, scale: int, seconds: int, rounds: int) -> Cells:
    cells: Cells = {}
    plain = Plain(product.programs)
    with product.created(), plain.created():
        rates: dict[Product, list[float]] = {product: [], plain: []}
        for one in rates:
            fill(one, scale)
            rate(one, 16, seconds)  # The first change of each page writes all of it into the WAL.
        for clients in (1, 16):
            rates = {product: [], plain: []}
            for number in range(rounds):
                for one in (plain, product) if number % 2 else (product, plain):
                    rates[one].append(rate(one, clients, seconds))
                progress(f"  pgbench -c {clients}: {rates[product][-1]:.0f} per second, ANY 1: {rates[plain][-1]:.0f}")
            ours, theirs = statistics.median(rates[product]), statistics.median(rates[plain])
            title = f"pgbench, {clients} client{'s' * (clients > 1)}: ratio to ANY 1 (transactions per second)"
            cells[title] = f"{ours / theirs:.2f} ({ours:,.0f} to {theirs:,.0f})"
    return cells


def bulk(product: Product, megabytes: int, rounds: int) -> Cells:
    def seconds_of(one: Product) -> float:
        with one.libpq.connect(one.connection(one.primary())) as run:
            run("DROP TABLE IF EXISTS ballast; CREATE TABLE ballast (filler text)")
            began = time.monotonic()
            run(ballast(megabytes * 10**6 // ROW_BYTES))
            seconds = time.monotonic() - began
            # The other cluster must not pay for the work that is left.
            run("DROP TABLE ballast")
            run("CHECKPOINT")
            behind = "SELECT FROM pg_stat_replication WHERE replay_lsn < pg_current_wal_lsn() - 100000"
            wait_for("the standbys have replayed", lambda: run(f"SELECT EXISTS ({behind})") == ["f"])
        os.sync()
        return seconds

    plain = Plain(product.programs)
    times: dict[Product, list[float]] = {product: [], plain: []}
    with product.created(), plain.created():
        for number in range(rounds):
            for one in (plain, product) if number % 2 else (product, plain):
                times[one].append(seconds_of(one))
            progress(f"  bulk load: {times[product][-1]:.2f} s, ANY 1: {times[plain][-1]:.2f} s")
    ours, theirs = (megabytes / statistics.median(times[one]) for one in (product, plain))
    title = f"bulk load of {megabytes} MB: ratio to ANY 1 (MB per second)"
    return {title: f"{ours / theirs:.2f} ({ours:.0f} to {theirs:.0f})"}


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
                # A page has 61 rows.
                rows = f"aid IN (SELECT generate_series(1, {scale * 100_000}, 61))"
                product.libpq.query(product.connection(old), f"UPDATE pgbench_accounts SET bid = bid WHERE {rows}")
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
        "kill with dirty buffers to the next commit: p50 / p99 / max": summary(pauses),
        "start of this server to an open standby: p50 / p99 / max": summary(returns),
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
