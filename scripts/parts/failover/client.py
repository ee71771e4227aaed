"""Runs SQL with nothing but libpq, because scripts/demo --docker must work without Rust."""

import contextlib
import ctypes
import time
from collections.abc import Callable, Iterator
from pathlib import Path

CONNECTION_OK, COMMAND_OK, TUPLES_OK = 0, 1, 2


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
