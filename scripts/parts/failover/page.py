"""scripts/bench: runs the comparisons with peers, and writes their tables into docs/BENCHMARKS.md.

The page names the command of each table in a comment, and has the result up to the next `<!-- end -->`.
"""

import argparse
import os
import re
import subprocess
import time
from pathlib import Path

from failover import command
from failover.client import Failure
from failover.products import ROOT
from failover.rounds import progress

PAGE = ROOT / "docs/BENCHMARKS.md"
BLOCK = re.compile(r"(<!-- (\w+): (scripts/bench-[^\n]*) -->\n).*?(<!-- end -->)", re.DOTALL)
BUSY_CORES_MAX = 0.2


def require_idle() -> None:
    def busy_seconds() -> float:
        user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
        return (user + nice + system) / os.sysconf("SC_CLK_TCK")

    os.sync()
    for _ in range(5):
        before = busy_seconds()
        time.sleep(2)
        if (cores := (busy_seconds() - before) / 2) <= BUSY_CORES_MAX:
            return
    raise Failure(f"other programs use {cores:.1f} cores; end them, because the figures need an idle computer")


def origin(bindir: Path) -> str:
    """Each table names its computer and its build, so that a page from several runs shows what it mixes."""
    models = re.findall(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    pgraft, postgres = (subprocess.check_output([bindir / it, "--version"], text=True) for it in ("pgraft", "postgres"))
    computer = f"{len(os.sched_getaffinity(0))} cores of {models[0] if models else os.uname().machine}"
    return f"{pgraft.splitlines()[0]}, PostgreSQL {postgres.split()[2]}, {computer}"


def record(name: str, words: str, bindir: Path) -> None:
    progress(f"{name}: {words}")
    require_idle()
    variables = {key: value for key, value in os.environ.items() if not key.startswith("PGRAFT_BENCH_")}
    variables |= {"PGRAFT_BINDIR": str(bindir), "PGRAFT_PROGRAM": str(bindir / "pgraft")}
    with subprocess.Popen(words.split(), cwd=ROOT, env=variables, stdout=subprocess.PIPE, text=True) as benchmark:
        try:
            tables = benchmark.communicate()[0].strip()
        except KeyboardInterrupt:
            benchmark.terminate()
            benchmark.communicate()  # It removes its servers.
            raise
    print(tables, flush=True)
    if benchmark.returncode != 0:
        raise Failure(f"{words} has failed, so the tables of '{name}' are unchanged")
    text = f"\n{tables}\n\nFrom `{words}`; {origin(bindir)}.\n\n"
    PAGE.write_text(BLOCK.sub(lambda it: it[1] + text + it[4] if it[2] == name else it[0], PAGE.read_text()))


def main() -> None:
    commands = {it[2]: it[3] for it in BLOCK.finditer(PAGE.read_text())}
    parser = argparse.ArgumentParser(prog="scripts/bench", description="Measures the tables of docs/BENCHMARKS.md again.")
    parser.add_argument("tables", type=command.some_of(list(commands)), nargs="*", help=f"some of: {' '.join(commands)}")
    names = [name for names in parser.parse_args().tables for name in names] or list(commands)
    if os.getuid() != 0:
        parser.error("run it as root, because the rows with a round trip of 1 ms need a network namespace")
    os.environ.pop("PGRAFT_INSTALL", None)
    with command.folder():
        bindir = command.install_postgresql(os.environ.get("PGRAFT_BINDIR"))
        if b"PGRAFT_TEST_FAULTS" in (bindir / "pgraft").read_bytes():
            raise Failure(f"{bindir} has the build for tests; unset PGRAFT_BINDIR")
        for name in names:
            record(name, commands[name], bindir)


main()
