"""What the commands of the benchmarks share: their flags, the build, and their folder."""

import argparse
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from failover import line, processes
from failover.client import Failure
from failover.products import ROOT
from failover.rounds import progress

ENDINGS = (signal.SIGINT, signal.SIGTERM)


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


def run(*words: str | Path) -> None:
    if subprocess.run(words, cwd=ROOT, stdout=sys.stderr, check=False).returncode != 0:
        raise Failure(f"{words[0]} has failed")


def install_postgresql(bindir: str | Path | None, with_pgraft: bool = True) -> Path:
    """Returns the folder of the programs. Builds nothing if it is given."""
    run("scripts/parts/setup-packages", "openssl=openssl")
    if not bindir:
        run("scripts/parts/setup-postgresql")
        major = (ROOT / "target/pgrx/major").read_text().strip()
        pg_config = re.findall(f'^pg{major} = "(.*)"', (ROOT / "target/pgrx/config.toml").read_text(), re.MULTILINE)[0]
        bindir = Path(pg_config).parent
        if with_pgraft:
            run("scripts/install", *os.environ.get("PGRAFT_INSTALL", "--no-verifiers").split(), "--pg-config", pg_config)
    if with_pgraft and not Path(bindir, "pgraft").is_file():
        raise Failure(f"{bindir}/pgraft does not exist; scripts/install builds it")
    return Path(bindir).absolute()


def round_trips() -> list[int]:
    """The milliseconds that can be measured. Nothing can be downloaded after this call."""
    if os.getuid() == 0:
        run("scripts/parts/setup-packages", "ip=iproute2", "iptables=iptables")
        if line.isolate():
            return [0, 1]
    progress("the rows with a round trip of 1 ms are left out, because they need root and a network namespace")
    return [0]


def interrupt(*_signal: object) -> None:
    """A second signal must not end the removal of the servers."""
    for number in ENDINGS:
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


@contextlib.contextmanager
def folder() -> Iterator[Path]:
    """Gives a folder for the servers, which stays after a failure. Ends the command with the failure's message."""
    os.umask(0o022)
    for number in ENDINGS:
        signal.signal(number, interrupt)
    home = Path(tempfile.mkdtemp(prefix="pgraft-bench.", dir="/var/tmp"))
    home.chmod(0o755)
    try:
        yield home
    except Failure as failure:
        with contextlib.suppress(OSError):
            home.rmdir()
        sys.exit(f"FAILED: {failure}" + f"\nThe logs are in {home}." * home.exists())
    except KeyboardInterrupt:
        shutil.rmtree(home)
        sys.exit("interrupted")
    finally:
        processes.kill(processes.children(os.getpid()))
    shutil.rmtree(home)
