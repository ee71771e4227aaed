"""Writes with one pool of the manual's recipe, and reads at once with the other, in every way that psycopg has."""

import itertools

from psycopg import IsolationLevel
from recipe import readers, run, writers

LEVELS = [None, IsolationLevel.READ_COMMITTED, IsolationLevel.REPEATABLE_READ]
WAYS = itertools.cycle(itertools.product(LEVELS, ["simple", "prepared", "pipelined"]))
READ = "SELECT count(*), pg_is_in_recovery() FROM notes WHERE id = %s"


def check(number, level, protocol):
    def write(connection):
        connection.execute("INSERT INTO notes VALUES (%s) ON CONFLICT DO NOTHING", [number])
        if number % 100 == 0:
            connection.execute(f"CREATE OR REPLACE VIEW view_{number} AS TABLE notes")

    def read(connection):
        connection.autocommit, connection.isolation_level = level is None, level
        query = READ.replace("notes", f"view_{number}") if number % 100 == 0 else READ
        if protocol == "simple":
            return connection.execute(query % number, prepare=False).fetchone()
        if protocol == "prepared":
            return connection.execute(query, [number], prepare=True).fetchone()
        with connection.pipeline():
            connection.execute("SELECT 1")
            return connection.execute(query, [number]).fetchone()

    run(writers, write)
    count, is_standby = run(readers, read)
    assert count == 1, f"row {number} is missing with {level} and {protocol}"
    return is_standby


on_standbys = 0
for done in range(1, 10_001):
    on_standbys += check(done, *next(WAYS))
    if done % 500 == 0:
        assert done < 10_000 or on_standbys > 1_000, f"only {on_standbys} on standbys"
        print(f"{done} reads after their writes, {on_standbys} on standbys, none old", flush=True)
