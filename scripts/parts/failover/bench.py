"""Reads the flags of scripts/bench-failover, installs the programs, runs the parts, and prints the table."""

import argparse
import functools
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

from failover import command, cost, fresh, measure, twin
from failover.client import Failure
from failover.command import existing, positive, run, some_of
from failover.measure import Cells
from failover.products import ROOT, Patroni, Pgraft, Plain, Product, Programs
from failover.rounds import print_head, print_row, progress

PRODUCTS = ["pgraft", "pgraft-1s", "patroni", "patroni-fastest"]
PARTS = [*measure.FAULTS, "pgbench", "bulk", "idle", "dirty", "fresh", "load", "memory", "twin"]
# Patroni raises lower values to these.
FASTEST = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3}


def parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench-failover", description="Compares pgraft run with Patroni.")

    def flag(name: str, kind: Callable[[str], object], default: object, value: str, text: str) -> None:
        text += "" if default is None else "; default: %(default)s"
        parser.add_argument(name, type=kind, default=default, metavar=value, help=text)

    flag("--products", some_of(PRODUCTS), ",".join(PRODUCTS), "LIST", "the columns")
    flag("--parts", some_of(PARTS), ",".join(it for it in PARTS if it != "twin" or os.getuid() == 0), "LIST", "the rows; twin needs root")
    flag("--runs", positive, 100, "N", "how often pgraft gets each fault")
    flag("--patroni-runs", positive, 10, "N", "how often Patroni gets each fault")
    flag("--scale", positive, 16, "N", "the scale of pgbench")
    flag("--seconds", positive, 3, "N", "the length of one run in the part pgbench")
    flag("--rounds", positive, 10, "N", "the number of runs in the parts pgbench, bulk, dirty and fresh")
    flag("--bulk-mb", positive, 400, "N", "the size of the table in the part bulk")
    flag("--load-seconds", positive, 1200, "N", "the length of the part load")
    flag("--copy-mb", positive, 5000, "N", "the size of the database in the part memory")
    flag("--disturbances", positive, 200, "N", "the number of disturbances in the part twin")
    flag("--seed", positive, 1, "N", "chooses these disturbances")
    parser.add_argument("--only", type=positive, nargs="+", metavar="N", help="repeat only the disturbances with these numbers")
    flag("--bindir", existing, os.environ.get("PGRAFT_BINDIR") or None, "DIR", "use this PostgreSQL, in which pgraft is installed, and do not build it")
    flag("--pgraft", existing, None, "FILE", "use this program pgraft; pgraft-compile must be in its folder")
    flag("--patroni", existing, None, "DIR", "use the Patroni of this virtual environment, and install none")
    flag("--etcd", existing, None, "FILE", "use this program etcd for Patroni, and not that of Debian 13")
    parser.add_argument("--unencrypted", action="store_true", help="encrypt the replication of no product")
    return parser.parse_args()


def install(flags: argparse.Namespace, home: Path) -> Programs:
    """Installs only what the chosen columns need."""

    def tool(name: str) -> Path:
        done = subprocess.run([ROOT / "scripts/setup-tools", name], stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode != 0:
            raise Failure(f"scripts/setup-tools {name} has failed")
        return Path(done.stdout.strip(), name)

    has_pgraft, has_patroni = (any(it.startswith(name) for it in flags.products) for name in ("pgraft", "patroni"))
    bindir = command.install_postgresql(flags.bindir, has_pgraft)
    programs = Programs(home, bindir, flags.patroni, flags.etcd, not flags.unencrypted)
    if flags.pgraft:  # The user of the servers may be unable to read the checkout.
        run("cp", flags.pgraft, home / "pgraft")
        run("cp", flags.pgraft.with_name("pgraft-compile"), home)
    if "twin" in flags.parts and os.getuid() == 0:
        run("scripts/parts/setup-packages", "ip=iproute2", "nft=nftables", "mkfs.ext4=e2fsprogs")
    if has_patroni:
        # Not the installed etcd: when a frozen leader of Debian 12's version continues, it ends the new primary's lease.
        programs.patroni, programs.etcd = flags.patroni or tool("patroni"), flags.etcd or tool("etcd") / "etcd"
        run(programs.patroni / "bin/patroni", "--version")
        run(programs.etcd, "--version")
    return programs


def pgraft_of(name: str, flags: argparse.Namespace, programs: Programs) -> Pgraft:
    variables = {"PGRAFT_FAILOVER_AFTER": "1s"} if name == "pgraft-1s" else {}
    if flags.unencrypted:
        variables["PGRAFT_BENCH_UNENCRYPTED"] = "yes"
    if flags.pgraft:
        variables["PGRAFT_PROGRAM"] = str(programs.home / "pgraft")
    return Pgraft(programs, variables)


def measure_column(name: str, flags: argparse.Namespace, programs: Programs, delays: list[int], cells: Cells) -> None:
    """Prints the comparisons of one product with plain replication, and adds its other results to `cells`."""

    def pgraft() -> Pgraft:
        return pgraft_of(name, flags, programs)

    def product() -> Product:
        return pgraft() if is_pgraft else Patroni(programs, FASTEST if name == "patroni-fastest" else {})

    is_pgraft = name.startswith("pgraft")
    if names := [part for part in flags.parts if part in measure.FAULTS]:
        cells |= measure.faults(product(), names, flags.runs if is_pgraft else flags.patroni_runs)
    # Shorter timeouts change neither the rates nor the memory.
    is_first = name == next(one for one in flags.products if one.startswith(name.split("-")[0]))
    if "pgbench" in flags.parts and is_first:
        cost.throughput(name, [product(), Plain(programs)], flags.scale, flags.seconds, flags.rounds, delays)
    if "bulk" in flags.parts and is_first:
        cost.bulk(name, [product(), Plain(programs)], flags.bulk_mb, flags.rounds)
    if "idle" in flags.parts and is_first:
        cost.idle(name, [product(), Plain(programs)], 60)
    if "dirty" in flags.parts and is_pgraft and is_first:
        cells |= measure.dirty(pgraft(), flags.scale, flags.rounds)
    if "fresh" in flags.parts and is_pgraft and is_first:
        cells |= fresh.measure(pgraft(), flags.scale, flags.seconds, flags.rounds)
    if "load" in flags.parts and is_pgraft:
        cells |= measure.takeovers(pgraft(), flags.scale, flags.load_seconds)
    if "memory" in flags.parts and is_pgraft and is_first:
        cells |= measure.memory(pgraft(), flags.copy_mb)


def print_table(columns: dict[str, Cells]) -> None:
    rows = dict.fromkeys(row for cells in columns.values() for row in cells)
    if rows:
        print_head("", *(f"`{name}`" for name in columns))
    for row in rows:
        print_row(row, *(cells.get(row, "") for cells in columns.values()))


def main() -> None:
    flags = parse_flags()
    columns: dict[str, Cells] = {}
    with command.folder() as home:
        programs = install(flags, home)
        delays = command.round_trips() if "pgbench" in flags.parts else []
        try:
            for name in flags.products:
                progress(name)
                measure_column(name, flags, programs, delays, columns.setdefault(name, {}))
            # It comes last, because it changes the network. Its goal is for the default of failover_after.
            if "twin" in flags.parts and "pgraft" in flags.products:
                numbers = flags.only or range(1, flags.disturbances + 1)
                twin.measure(functools.partial(pgraft_of, "pgraft", flags), programs, flags.seed, numbers)
        finally:
            print_table(columns)


main()
