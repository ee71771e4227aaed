"""The steps of scripts/demo --failover, on the servers that scripts/cluster has started.

The arguments are the folder of PostgreSQL's programs, and the options of scripts/cluster.
"""

import contextlib
import itertools
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

from failover.client import Failure, Libpq, SqlError, wait_for

BINDIR, *OPTIONS = sys.argv[1:]


def cluster(*words: str, check: bool = True) -> str:
    done = subprocess.run(["scripts/cluster", *OPTIONS, *words], capture_output=True, text=True, check=False)
    if check and done.returncode != 0:
        raise Failure(done.stderr.strip())
    return done.stdout.strip()


def write(libpq: Libpq, connection: str, acknowledged: dict[str, float], stopped: threading.Event) -> None:
    """Notes the time of each acknowledged row. The writer of chaos/servers would need Rust, and a longer build."""
    numbers = map(str, itertools.count(1))
    while not stopped.wait(0.05):
        with contextlib.suppress(SqlError), libpq.connect(connection) as run:
            while not stopped.wait(0.01):
                number = next(numbers)
                run(f"INSERT INTO numbers VALUES ({number})")
                acknowledged[number] = time.monotonic()


def main() -> None:
    libpq = Libpq(Path(BINDIR))
    connection = cluster("--connection")
    libpq.query(connection, "CREATE TABLE numbers (number bigint PRIMARY KEY)")
    acknowledged: dict[str, float] = {}
    stopped = threading.Event()
    writer = threading.Thread(target=write, args=[libpq, connection, acknowledged, stopped], daemon=True)
    writer.start()
    wait_for("100 rows are written", lambda: len(acknowledged) >= 100)
    old, began = cluster("--primary"), time.monotonic()
    print(f"a program inserts rows through this connection string; killing all processes of node{old}", flush=True)
    cluster("--kill", old)
    before = len(acknowledged)
    wait_for("100 more rows are written", lambda: len(acknowledged) >= before + 100)
    stopped.set()
    writer.join(10)
    pause = max(second - first for first, second in itertools.pairwise(acknowledged.values()) if second > began)
    print(f"node{cluster('--primary')} is the primary; the writes paused for {pause:.1f} s", flush=True)
    tables = ["TABLE numbers", f"TABLE numbers EXCEPT SELECT {min(acknowledged)}"]
    missing, planted = (len(acknowledged.keys() - libpq.query(connection, table)) for table in tables)
    print(f"acknowledged rows: {len(acknowledged)}, missing in the table: {missing}", flush=True)
    if missing:
        raise Failure("acknowledged rows are missing")
    if planted != 1:
        raise Failure("the count of missing rows did not notice a planted loss")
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
