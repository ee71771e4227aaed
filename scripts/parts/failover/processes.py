"""Finds and signals all processes of a server."""

from __future__ import annotations  # The demo also runs with Python 3.9.

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36


def adopt_orphans() -> None:
    """Makes this process the parent of its descendants whose parent ends.

    Process 1 of a container may never wait for them, and PostgreSQL does not start beside a zombie of its postmaster.
    """
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def children(pid: int) -> list[int]:
    found: list[int] = []
    with contextlib.suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                found += map(int, (thread / "children").read_text().split())
    return found


def keeper(file: Path, pgdata: Path) -> int | None:
    """The process that the file names, if it is the keeper of this data directory."""
    with contextlib.suppress(OSError, ValueError):
        pid = int(file.read_text())
        return pid if bytes(pgdata) in Path(f"/proc/{pid}/cmdline").read_bytes() else None
    return None


def send(pids: Iterable[int], number: signal.Signals) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def freeze(roots: Iterable[int]) -> list[int]:
    """Suspends these processes and their descendants, and returns all of them, parents first."""
    frozen: list[int] = []
    new = list(roots)
    while new:
        send(new, signal.SIGSTOP)
        frozen += new
        new = [child for pid in frozen for child in children(pid) if child not in frozen]
    return frozen


def is_frozen(pid: int) -> bool:
    return "State:\tT" in Path(f"/proc/{pid}/status").read_text()


def kill(roots: Iterable[int]) -> None:
    """Like a power failure: all are suspended first, so that none notices the end of another one."""
    send(freeze(roots), signal.SIGKILL)


def postmaster(pgdata: Path) -> int | None:
    with contextlib.suppress(OSError, ValueError, IndexError):
        return int((pgdata / "postmaster.pid").read_text().split()[0])
    return None


def destroy(roots: Iterable[int], pgdata: Path) -> None:
    """Like `kill`, but first lets PostgreSQL remove its shared memory, which would stay until the computer restarts."""
    roots = list(roots)
    pids = freeze(roots)
    server = postmaster(pgdata)
    if server is not None and server in pids:
        send([server], signal.SIGQUIT)
        send(freeze([server]), signal.SIGCONT)
        deadline = time.monotonic() + 10
        while postmaster(pgdata) == server and time.monotonic() < deadline:
            time.sleep(0.02)
    kill(roots)


def family(roots: Iterable[int]) -> list[int]:
    """These processes and their descendants."""
    return [pid for root in roots for pid in (root, *family(children(root)))]


def pin(roots: Iterable[int], cores: set[int]) -> None:
    """Confines all threads of a family to these cores. New ones inherit that."""
    for pid in roots:
        with contextlib.suppress(FileNotFoundError):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with contextlib.suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), cores)
        pin(children(pid), cores)


def usage(pid: int) -> tuple[str, str, int]:
    """The name and the title of a process, and its microseconds of CPU time with those of its ended children."""
    try:
        name, fields = Path(f"/proc/{pid}/stat").read_text().split("(", 1)[1].rsplit(") ", 1)
        title = Path(f"/proc/{pid}/cmdline").read_text(errors="replace")
    except OSError:
        return "", "", 0
    return name, title, sum(map(int, fields.split()[11:15])) * 10**6 // os.sysconf("SC_CLK_TCK")


def peak_mib(pid: int) -> float:
    """The largest resident memory that a process has had."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024
