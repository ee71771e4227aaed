"""Prints one row of the table of scripts/bench-etcd, from the measurements in a folder."""

import json
import statistics
import sys
from pathlib import Path

from failover.rounds import compared, print_row


def runs(home: Path, name: str) -> list[dict[str, float]]:
    found = [json.loads(line) for line in (home / f"{name}.json").read_text().splitlines()]
    for run, ticks in zip(found, (home / f"{name}.cpu").read_text().split()):  # The client warms up for one second.
        run["cpu_us"] = int(ticks) * 1e4 / (run["per_second"] * (run["seconds"] + 1))
        run["p50_us"] = run["p50_ms"] * 1000
    return found


def main(home: str, operation: str, clients: str) -> None:
    def both(key: str) -> list[list[float]]:
        return [[run[key] for run in runs(Path(home), name)] for name in ("pgraft", "etcd")]

    title, key = ("watch: µs after the put", "p50_us") if operation == "watch" else (f"{operation}: per second", "per_second")
    p99 = " / ".join(f"{statistics.median(it):.1f}" for it in both("p99_ms"))
    cpu = " / ".join(f"{statistics.median(it):.0f}" for it in both("cpu_us"))
    print_row(title, clients, *compared(*both(key)), p99, cpu, " / ".join(str(sum(it)) for it in both("errors")))


main(*sys.argv[1:])
