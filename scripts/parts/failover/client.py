"""A client that inserts rows and notes which of them were acknowledged. It needs only libpq."""

import contextlib
import ctypes
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

CONNECTION_OK, COMMAND_OK, TUPLES_OK = 0, 1, 2
WRITE_INTERVAL_S = 0.01
CONNECT_INTERVAL_S = 0.05


class Failure(Exception):
    """An error that ends the script with its message."""


class SqlError(Failure):
    """A connection or a statement has failed."""


def wait_for(what: str, condition: Callable[[], object], seconds: float = 180) -> None:
    """Waits until the condition is true. An error of SQL counts as false."""
    deadline, error = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except SqlError as failure:
            error = f": {failure}"
        time.sleep(0.2)
    raise Failure(f"waited {seconds:.0f} s until {what}{error}")


class Libpq:
    """The library of the PostgreSQL in `bindir`, or that of the system."""

    def __init__(self, bindir: Path) -> None:
        own = bindir.resolve().parent / "lib/libpq.so.5"
        self.c = ctypes.CDLL(str(own) if own.exists() else own.name)
        self.c.PQconnectdb.restype = self.c.PQexec.restype = ctypes.c_void_p
        self.c.PQerrorMessage.restype = self.c.PQgetvalue.restype = ctypes.c_char_p
        # Killed servers send warnings, which libpq would print.
        self.ignore = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_char_p)(lambda *_: None)

    @contextlib.contextmanager
    def connect(self, connection: str) -> Iterator[Callable[[str], list[str]]]:
        """Gives a function that runs a statement and returns the first column."""
        c = self.c
        session = ctypes.c_void_p(c.PQconnectdb(connection.encode()))

        def run(statement: str) -> list[str]:
            result = ctypes.c_void_p(c.PQexec(session, statement.encode()))
            try:
                if c.PQresultStatus(result) not in (COMMAND_OK, TUPLES_OK):
                    raise SqlError(c.PQerrorMessage(session).decode().strip())
                return [c.PQgetvalue(result, row, 0).decode() for row in range(c.PQntuples(result))]
            finally:
                c.PQclear(result)

        try:
            if c.PQstatus(session) != CONNECTION_OK:
                raise SqlError(c.PQerrorMessage(session).decode().strip())
            c.PQsetNoticeProcessor(session, self.ignore, None)
            yield run
        finally:
            c.PQfinish(session)

    def query(self, connection: str, statement: str) -> list[str]:
        with self.connect(connection) as run:
            return run(statement)


@dataclass(frozen=True)
class Commit:
    number: int
    sent: float
    acknowledged: float


class Writer:
    """Inserts numbers into the table `numbers`, with one thread for each connection string.

    A thread connects only while no other one commits. With one string for each server, a frozen server blocks only its
    own thread. So no time limit of the client is part of a measurement, and a late acknowledgement is still checked.
    """

    def __init__(self, libpq: Libpq, connections: list[str]) -> None:
        self.libpq = libpq
        self.commits: list[Commit] = []
        self.numbers = itertools.count(1)
        self.stopped = threading.Event()
        self.threads = [threading.Thread(target=self.write, args=[one], daemon=True) for one in connections]
        for thread in self.threads:
            thread.start()

    def write(self, connection: str) -> None:
        while not self.stopped.wait(CONNECT_INTERVAL_S):
            if self.commits and time.monotonic() - self.commits[-1].acknowledged < CONNECT_INTERVAL_S:
                continue
            with contextlib.suppress(SqlError), self.libpq.connect(connection) as run:
                while not self.stopped.is_set():
                    number, sent = next(self.numbers), time.monotonic()
                    run(f"INSERT INTO numbers VALUES ({number})")
                    self.commits.append(Commit(number, sent, time.monotonic()))
                    time.sleep(WRITE_INTERVAL_S)

    def next_commit(self, after: float) -> float:
        """Waits for the first acknowledgement of a statement that was sent after this time, and returns its time."""
        wait_for("a commit is acknowledged", lambda: self.commits and self.commits[-1].sent > after)
        return min(commit.acknowledged for commit in self.commits if commit.sent > after)

    def longest_pause(self, since: float) -> float:
        """The longest time between two acknowledgements, of which the second is between `since` and the next commit."""
        self.next_commit(time.monotonic())
        times = sorted(commit.acknowledged for commit in self.commits)
        return max(second - first for first, second in itertools.pairwise(times) if second > since)

    def stop(self) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join(10)

    def missing(self, connection: str) -> int:
        """Counts the acknowledged rows that are not in the table."""
        acknowledged = {str(commit.number) for commit in list(self.commits)}
        return len(acknowledged - set(self.libpq.query(connection, "SELECT number FROM numbers")))

    def check_canary(self, connection: str) -> None:
        """Deletes an acknowledged row for a moment, and fails unless `missing` notices it."""
        number, before = self.commits[-1].number, self.missing(connection)
        deleted = self.libpq.query(connection, f"DELETE FROM numbers WHERE number = {number} RETURNING number")
        if self.missing(connection) != before + len(deleted):
            raise Failure("the count of missing rows did not notice a deleted row")
        if deleted:
            self.libpq.query(connection, f"INSERT INTO numbers VALUES ({number})")
