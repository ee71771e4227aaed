"""Runs the command of one entry: launch.py NICENESS PROGRAM ARGUMENT...

It adopts the children of killed servers. Otherwise their CPU time would not count for the entry.
"""

import contextlib
import ctypes
import os
import signal
import sys
from pathlib import Path

PR_SET_CHILD_SUBREAPER = 36


def main(niceness: str, *words: str) -> int:
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    os.nice(int(niceness))
    # Linux can divide the processors among sessions first. The priority of a process then counts only in its session.
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text(niceness)
    # Python ignores these two signals.
    child = os.posix_spawnp(words[0], words, os.environ, setsigdef=(signal.SIGPIPE, signal.SIGXFSZ))
    while True:
        pid, status = os.wait()
        if pid == child:
            return 1 if status else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
