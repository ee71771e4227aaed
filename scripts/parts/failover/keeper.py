"""Runs a command, and ends when all processes that it has started have ended.

The arguments are the data directory of PostgreSQL, and the command.
SIGTERM is passed on to the command. SIGUSR1 kills all its processes. SIGUSR2 does the same, for a server whose files
will be deleted.
"""

import contextlib
import os
import signal
import sys
from pathlib import Path

from failover import processes


def main() -> None:
    processes.adopt_orphans()
    os.chdir("/")
    keeper, pgdata = os.getpid(), Path(sys.argv[1])
    signal.signal(signal.SIGTERM, lambda *_: processes.send(processes.children(keeper), signal.SIGTERM))
    signal.signal(signal.SIGUSR1, lambda *_: processes.kill(processes.children(keeper)))
    signal.signal(signal.SIGUSR2, lambda *_: processes.destroy(processes.children(keeper), pgdata))
    os.posix_spawnp(sys.argv[2], sys.argv[2:], os.environ, setsigdef=[signal.SIGPIPE])
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()


main()
