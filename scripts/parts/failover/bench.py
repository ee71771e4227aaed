"""Reads the flags of scripts/bench-failover, installs the programs, runs the parts, and prints the table."""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from failover import fresh, measure, processes
from failover.client import Failure
from failover.measure import Cells, progress
from failover.products import ROOT, Patroni, Pgraft, Product, Programs

PRODUCTS = ["pgraft", "pgraft-1s", "patroni", "patroni-fastest"]
PARTS = [*measure.FAULTS, "pgbench", "bulk", "dirty", "fresh", "load", "memory"]
# Patroni raises lower values to these.
FASTEST = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3}


def some_of(names: list[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        for name in text.split(","):
            if name not in names:
                raise argparse.ArgumentTypeError(f"'{name}' is not one of {','.join(names)}")
        return [name for name in names if name in text.split(",")]

    return parse


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"'{text}' is not a positive whole number")
    return int(text)


def existing(text: str) -> Path:
    if not Path(text).exists():
        raise argparse.ArgumentTypeError(f"'{text}' does not exist")
    return Path(text).absolute()


def parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/bench-failover", description="Compares pgraft run with Patroni.")

    def flag(name: str, kind: Callable[[str], object], default: object, value: str, text: str) -> None:
        text += "" if default is None else "; default: %(default)s"
        parser.add_argument(name, type=kind, default=default, metavar=value, help=text)

    flag("--products", some_of(PRODUCTS), ",".join(PRODUCTS), "LIST", "the columns")
    flag("--parts", some_of(PARTS), ",".join(PARTS), "LIST", "the rows")
    flag("--runs", positive, 100, "N", "how often pgraft gets each fault")
    flag("--patroni-runs", positive, 10, "N", "how often Patroni gets each fault")
    flag("--scale", positive, 60, "N", "the scale of pgbench")
    flag("--seconds", positive, 5, "N", "the length of one run in the part pgbench")
    flag("--rounds", positive, 5, "N", "the number of runs in the parts pgbench, bulk, dirty and fresh")
    flag("--bulk-mb", positive, 400, "N", "the size of the table in the part bulk")
    flag("--load-seconds", positive, 1200, "N", "the length of the part load")
    flag("--copy-mb", positive, 5000, "N", "the size of the database in the part memory")
    flag("--bindir", existing, os.environ.get("PGRAFT_BINDIR") or None, "DIR", "use this PostgreSQL, in which pgraft is installed, and do not build it")
    flag("--pgraft", existing, None, "FILE", "use this program pgraft; pgraft-compile must be in its folder")
    flag("--patroni", existing, None, "DIR", "use the Patroni of this virtual environment, and install none")
    flag("--etcd", existing, None, "FILE", "use this program etcd for Patroni, and not that of Debian 13")
    parser.add_argument("--unencrypted", action="store_true", help="give pgraft run no certificates")
    return parser.parse_args()


def install(flags: argparse.Namespace, home: Path) -> Programs:
    """Installs only what the chosen columns need."""

    def run(*words: str | Path) -> None:
        if subprocess.run(words, cwd=ROOT, stdout=sys.stderr, check=False).returncode != 0:
            raise Failure(f"{words[0]} has failed")

    def tool(name: str) -> Path:
        done = subprocess.run([ROOT / "scripts/setup-tools", name], stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode != 0:
            raise Failure(f"scripts/setup-tools {name} has failed")
        return Path(done.stdout.strip(), name)

    has_pgraft, has_patroni = (any(it.startswith(name) for it in flags.products) for name in ("pgraft", "patroni"))
    programs = Programs(home, flags.bindir, flags.patroni, flags.etcd)
    if not flags.bindir:
        run("scripts/parts/setup-postgresql")
        major = (ROOT / "target/pgrx/major").read_text().strip()
        pg_config = re.findall(f'^pg{major} = "(.*)"', (ROOT / "target/pgrx/config.toml").read_text(), re.MULTILINE)[0]
        programs.bindir = Path(pg_config).parent
        if has_pgraft:
            run("scripts/install", *os.environ.get("PGRAFT_INSTALL", "--dist").split(), "--pg-config", pg_config)
    if has_pgraft and not (programs.bindir / "pgraft").is_file():
        raise Failure(f"{programs.bindir}/pgraft does not exist; scripts/install builds it")
    if flags.pgraft:  # The user of the servers may be unable to read the checkout.
        run("cp", flags.pgraft, home / "pgraft")
        run("cp", flags.pgraft.with_name("pgraft-compile"), home)
    if has_patroni:
        # Not the installed etcd: when a frozen leader of Debian 12's version continues, it ends the new primary's lease.
        programs.patroni, programs.etcd = flags.patroni or tool("patroni"), flags.etcd or tool("etcd") / "etcd"
        run(programs.patroni / "bin/patroni", "--version")
        run(programs.etcd, "--version")
    return programs


def measure_column(name: str, flags: argparse.Namespace, programs: Programs, cells: Cells) -> int:
    """Adds the results for one product to `cells`, and returns the number of lost commits."""

    def pgraft() -> Pgraft:
        variables = {"PGRAFT_FAILOVER_AFTER": "1s"} if name == "pgraft-1s" else {}
        if flags.unencrypted:
            variables["PGRAFT_BENCH_UNENCRYPTED"] = "yes"
        if flags.pgraft:
            variables["PGRAFT_PROGRAM"] = str(programs.home / "pgraft")
        return Pgraft(programs, variables)

    def product() -> Product:
        return pgraft() if is_pgraft else Patroni(programs, FASTEST if name == "patroni-fastest" else {})

    is_pgraft, lost = name.startswith("pgraft"), 0
    if names := [part for part in flags.parts if part in measure.FAULTS]:
        results, lost = measure.faults(product(), names, flags.runs if is_pgraft else flags.patroni_runs)
        cells |= results
    # Shorter timeouts change neither the rates nor the memory.
    is_first = name == next(one for one in flags.products if one.startswith(name.split("-")[0]))
    if "pgbench" in flags.parts and is_first:
        cells |= measure.throughput(product(), flags.scale, flags.seconds, flags.rounds)
    if "bulk" in flags.parts and is_first:
        cells |= measure.bulk(product(), flags.bulk_mb, flags.rounds)
    if "dirty" in flags.parts and is_pgraft and is_first:
        cells |= measure.dirty(pgraft(), flags.scale, flags.rounds)
    if "fresh" in flags.parts and is_pgraft and is_first:
        cells |= fresh.measure(pgraft(), flags.scale, flags.seconds, flags.rounds)
    if "load" in flags.parts and is_pgraft:
        cells |= measure.takeovers(pgraft(), flags.scale, flags.load_seconds)
    if "memory" in flags.parts and is_pgraft and is_first:
        cells |= measure.memory(pgraft(), flags.copy_mb)
    return lost


def print_table(columns: dict[str, Cells]) -> None:
    rows = dict.fromkeys(row for cells in columns.values() for row in cells)
    if rows:
        print(f"| | {' | '.join(columns)} |\n|{' --- |' * (len(columns) + 1)}")
    for row in rows:
        print(f"| {row} | {' | '.join(cells.get(row, '') for cells in columns.values())} |")


def main() -> None:
    flags = parse_flags()
    os.umask(0o022)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    home = Path(tempfile.mkdtemp(prefix="pgraft-bench-failover.", dir="/var/tmp"))
    home.chmod(0o755)
    columns: dict[str, Cells] = {}
    try:
        programs = install(flags, home)
        for name in flags.products:
            progress(name)
            if measure_column(name, flags, programs, columns.setdefault(name, {})) and name.startswith("pgraft"):
                raise Failure(f"{name} has lost acknowledged commits")
    except Failure as failure:
        sys.exit(f"FAILED: {failure}\nThe logs are in {home}.")
    except KeyboardInterrupt:
        shutil.rmtree(home)
        sys.exit("interrupted")
    finally:
        processes.kill(processes.children(os.getpid()))
        print_table(columns)
    shutil.rmtree(home)


main()
