"""Runs SQL and writes rows with nothing but libpq, because scripts/demo --docker must work without Rust."""

from __future__ import annotations  # The demo also runs with Python 3.9.

import contextlib
import ctypes
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple, TypeVar

CONNECTION_OK, COMMAND_OK, TUPLES_OK = 0, 1, 2
T = TypeVar("T")


class Failure(Exception):
    """An error that ends the script with its message."""


class SqlError(Failure):
    """A connection or a statement has failed."""


def wait_for(what: str, condition: Callable[[], T | None], seconds: float = 180, pause: float = 0.2) -> T:
    """Waits until the condition is true, and returns its value. An error of SQL counts as false."""
    deadline, error = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if value := condition():
                return value
        except SqlError as failure:
            error = f": {failure}"
        time.sleep(pause)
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


class Commit(NamedTuple):
    answered: float
    sent: float
    number: int


class Writer:
    """Inserts a row into the new table `numbers` at an interval, as long as its `with` lasts.

    Each connection string gets a thread, which connects only while no other one commits. With a string for each
    server, a frozen server blocks only its thread, and its late answer is still checked.
    """

    def __init__(self, libpq: Libpq, primary: str, connections: list[str], every_s: float = 0.01) -> None:
        libpq.query(primary, "DROP TABLE IF EXISTS numbers; CREATE TABLE numbers (number bigint PRIMARY KEY)")
        self.libpq, self.numbers, self.stopped = libpq, itertools.count(1), threading.Event()
        self.every_s = every_s
        self.rests_until = 0.0
        self.ended = 0  # sessions
        self.commits: list[Commit] = []
        self.threads = [threading.Thread(target=self.write, args=[one], daemon=True) for one in connections]

    def __enter__(self) -> None:
        for thread in self.threads:
            thread.start()

    def __exit__(self, *_error: object) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join(10)

    def write(self, connection: str) -> None:
        while not self.stopped.is_set():
            before = len(self.commits)
            if self.stopped.wait(5 * self.every_s) or len(self.commits) != before:
                continue
            with contextlib.suppress(SqlError), self.libpq.connect(connection) as run:
                while not self.stopped.is_set():
                    number, sent = next(self.numbers), time.monotonic()
                    try:
                        run(f"INSERT INTO numbers VALUES ({number})")
                    except SqlError:
                        self.ended += 1
                        break
                    self.commits.append(Commit(time.monotonic(), sent, number))
                    time.sleep(max(self.every_s, self.rests_until - time.monotonic()))

    def next_commit(self) -> float:
        """Waits for the first acknowledgement of a statement that is sent from now on, and returns its time."""
        now = time.monotonic()
        wait_for("a commit is acknowledged", lambda: self.commits and self.commits[-1].sent > now)
        return min(one.answered for one in self.commits if one.sent > now)

    def longest_pause(self, since: float) -> float:
        """The longest time between two acknowledgements, of which the second is between `since` and the next commit."""
        self.next_commit()
        times = sorted(one.answered for one in self.commits)
        return max(times[n] - times[n - 1] for n in range(1, len(times)) if times[n] > since)

    def lost(self, primary: str) -> int:
        """The number of acknowledged rows that the table lacks."""
        numbers = {str(one.number) for one in self.commits}
        tables = ["TABLE numbers", f"TABLE numbers EXCEPT SELECT {min(numbers)}"]
        lost, planted = (numbers.difference(self.libpq.query(primary, table)) for table in tables)
        if min(numbers) not in planted:
            raise Failure("the count of missing rows did not notice a planted loss")
        return len(lost)
