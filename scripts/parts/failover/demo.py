"""The steps of scripts/demo --failover, on the servers that scripts/cluster has started.

The arguments are the folder of PostgreSQL's programs, and the options of scripts/cluster.
"""

import os
import subprocess
import sys
import time
from pathlib import Path

from failover.client import Failure, Libpq, Writer, wait_for

BINDIR, *OPTIONS = sys.argv[1:]


def cluster(*words: str, check: bool = True) -> str:
    done = subprocess.run(["scripts/cluster", *OPTIONS, *words], capture_output=True, text=True, check=False)
    if check and done.returncode != 0:
        raise Failure(done.stderr.strip())
    return done.stdout.strip()


def main() -> None:
    libpq = Libpq(Path(BINDIR))
    connection = cluster("--connection")
    writer = Writer(libpq, connection, [connection])
    with writer:
        wait_for("100 rows are written", lambda: len(writer.commits) >= 100)
        old, began = cluster("--primary"), time.monotonic()
        print(f"a program inserts rows through this connection string; killing all processes of node{old}", flush=True)
        cluster("--kill", old)
        before = len(writer.commits)
        wait_for("100 more rows are written", lambda: len(writer.commits) >= before + 100)
        pause = writer.longest_pause(began)
    print(f"node{cluster('--primary')} is the primary; the writes paused for {pause:.1f} s", flush=True)
    missing = writer.lost(connection)
    print(f"acknowledged rows: {len(writer.commits)}, missing in the table: {missing}", flush=True)
    if missing:
        raise Failure("acknowledged rows are missing")
    # Before the start: Docker's port accepts connections while a server starts, and libpq then tries no other host.
    rows = libpq.query(connection, "SELECT count(*) FROM numbers")[0]
    cluster("--start", old)
    question = "SELECT pg_is_in_recovery(), count(*) FROM numbers"
    wait_for(f"node{old} has all rows", lambda: cluster("--sql", old, question, check=False) == f"t {rows}")
    print(f"node{old} is back as a standby, and has all rows")


try:
    main()
except Failure as failure:
    logs = "`docker logs pgraft-node1` and so on" if OPTIONS else os.environ["PGRAFT_CLUSTER_HOME"]
    sys.exit(f"FAILED: {failure}\nThe logs of the servers are in {logs}.")
