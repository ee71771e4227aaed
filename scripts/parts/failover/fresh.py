"""The part of scripts/bench-failover for fresh reads. It switches the setting on and off in one cluster."""

import threading
import time
from collections import defaultdict

from failover.client import wait_for
from failover.measure import ROW_BYTES, Cells, ballast, fill, rate, writer_of
from failover.products import Pgraft
from failover.rounds import progress, ratio


def switch(product: Pgraft, is_on: bool) -> None:
    product.cluster("--pgraft", 1, "config", "set", f"fresh_reads={is_on}")
    wait_for("the setting is in effect", lambda: sum(bool(it["fresh"]) for it in product.status()["servers"]) == 2 * is_on)


def longest_commit(product: Pgraft, megabytes: int) -> tuple[float, float]:
    """Beside a bulk load: the longest commit, and the longest wait of the gate after a standby had the WAL."""
    primary = product.connection(product.primary())
    product.libpq.query(primary, "DROP TABLE IF EXISTS ballast; CREATE TABLE ballast (filler text)")
    writer = writer_of(product)
    load = threading.Thread(target=product.libpq.query, args=(primary, ballast(megabytes * 10**6 // ROW_BYTES)))
    positions = "SELECT max(flush_lsn) - '0/0' FROM pg_stat_replication GROUP BY sync_state ORDER BY sync_state"
    waiting: list[tuple[int, float]] = []
    longest = 0.0
    with writer:
        writer.next_commit()
        load.start()
        with product.libpq.connect(primary) as run:
            while load.is_alive():
                asked = time.monotonic()
                flushed, released = map(int, run(positions))
                waiting = [one for one in [*waiting, (flushed, time.monotonic())] if one[0] > released]
                longest = max([longest, *(asked - since for _, since in waiting)])
                time.sleep(0.005)
    return max(one.answered - one.sent for one in writer.commits), longest


def measure(product: Pgraft, scale: int, seconds: int, rounds: int) -> Cells:
    rates: dict[str, dict[bool, list[float]]] = defaultdict(lambda: defaultdict(list))
    cells: Cells = {}
    with product.created():
        fill(product, scale)
        rate(product, 16, seconds)
        for number in range(rounds):
            for is_on in (number % 2 == 1, number % 2 == 0):
                switch(product, is_on)
                rates["pgbench -S on a standby"][is_on].append(rate(product, 4, seconds, "--select-only")[0])
                for clients in (1, 16):
                    rates[f"pgbench -c {clients} on the primary"][is_on].append(rate(product, clients, seconds)[0])
                progress(f"  fresh_reads = {is_on}: {[round(both[is_on][-1]) for both in rates.values()]}")
        for title, both in rates.items():
            cells[f"{title}: with fresh_reads to without"] = ratio(both[True], both[False])
        for is_on in (False, True):
            switch(product, is_on)
            title = f"load of 1 GB, fresh_reads = {is_on}: longest commit / longest wait after the flush"
            cells[title] = "{:.2f} / {:.2f} s".format(*longest_commit(product, 1000))
    return cells
