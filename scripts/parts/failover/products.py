"""Three PostgreSQL servers on this computer: under `pgraft run`, under Patroni, or with nothing but replication."""

import contextlib
import json
import os
import pwd
import random
import secrets
import shutil
import signal
import subprocess
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from failover import processes
from failover.client import Failure, Libpq, wait_for

SERVERS = (1, 2, 3)
# Each cluster has its own addresses. The ports are below those that Linux gives to outgoing connections.
SQL_PORT, PEER_PORT, STORE_PORT, REST_PORT = 15432, 17001, 12379, 18008


@dataclass
class Programs:
    """The folders of the programs. `home` gets all files."""

    home: Path
    bindir: Path
    pgraft: Path
    harness: Path
    patroni: Path
    etcd: Path


def account() -> pwd.struct_passwd:
    """The user who runs the servers. PostgreSQL refuses to run as root."""
    if os.getuid() != 0:
        return pwd.getpwuid(os.getuid())
    try:
        return pwd.getpwnam("postgres")
    except KeyError:
        return pwd.getpwnam("nobody")


class Product(ABC):
    """A cluster. Its servers have the numbers 1 to 3, and each consists of all programs of one computer."""

    period_s = 1.0  # How often it looks at the primary. A fault comes at a random time within this period.

    def __init__(self, programs: Programs) -> None:
        self.programs, self.user = programs, account()
        self.libpq = Libpq(programs.bindir)
        self.network = f"127.{random.randint(1, 250)}.{random.randint(1, 250)}"
        self.home = programs.home / f"{type(self).__name__.lower()}-{self.network}"
        self.password = secrets.token_hex(16)
        self.settings: list[str] = []  # more options for PostgreSQL
        self.running: dict[int, list[subprocess.Popen[bytes]]] = {server: [] for server in SERVERS}
        for folder in (self.home, *map(self.folder, SERVERS)):
            folder.mkdir(mode=0o700)
            os.chown(folder, self.user.pw_uid, self.user.pw_gid)

    @abstractmethod
    def create(self) -> None:
        """Starts all servers for the first time. The superuser `bench` can then connect."""

    @abstractmethod
    def start(self, server: int) -> None: ...

    @abstractmethod
    def complete_primary(self) -> int | None:
        """The primary, if both standbys follow it and the cluster is ready for a failover."""

    def switch(self) -> None:
        raise Failure("this cluster has no switchover")

    @contextlib.contextmanager
    def created(self) -> Iterator[None]:
        """After an error, the logs stay."""
        try:
            self.create()
            self.primary()
            yield
        finally:
            for server in SERVERS:
                self.reap(server, processes.destroy(self.roots(server), self.pgdata(server)))
            for server in SERVERS:
                shutil.rmtree(self.folder(server))
        shutil.rmtree(self.home)

    def primary(self, seconds: float = 300) -> int:
        """Waits for `complete_primary`."""
        found: list[int | None] = []

        def look() -> int | None:
            for server, programs in self.running.items():
                if any(program.poll() is not None for program in programs):
                    raise Failure(f"a program of server {server} has ended")
            found.append(self.complete_primary())
            return found[-1]

        wait_for("the cluster is complete", look, seconds)
        return found[-1] or 0

    def host(self, server: int) -> str:
        return f"{self.network}.{server}"

    def folder(self, server: int) -> Path:
        return self.home / f"node{server}"

    def pgdata(self, server: int) -> Path:
        return self.folder(server) / "postgresql"

    def connection(self, server: int) -> str:
        login = f"user=bench password={self.password} dbname=postgres"
        return f"host={self.host(server)} port={SQL_PORT} {login} target_session_attrs=read-write connect_timeout=10"

    def members(self, scheme: str = "") -> str:
        return ",".join(f"node{server}={scheme}{self.host(server)}:{PEER_PORT}" for server in SERVERS)

    def postgres_options(self, server: int) -> list[str]:
        return ["-p", str(SQL_PORT), "-h", self.host(server), "-k", str(self.folder(server)), *self.settings]

    def spawn(self, words: list[Any], **streams: Any) -> subprocess.Popen[bytes]:
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.home), "LC_ALL": "C.UTF-8"}
        environment |= {"PGPASSWORD": self.password, "PGPORT": str(SQL_PORT), "PGDATABASE": "postgres"}
        if os.getuid() == 0:
            streams |= {"user": self.user.pw_uid, "group": self.user.pw_gid, "extra_groups": []}
        # In a session of its own, Ctrl-C does not reach it.
        command = list(map(str, words))
        return subprocess.Popen(command, cwd=self.home, env=environment, start_new_session=True, **streams)

    def attempt(self, *words: Any, text: str = "") -> tuple[bool, str]:
        """Runs a program. Returns whether it has succeeded, and its output, or else its errors."""
        program = self.spawn(list(words), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = program.communicate(text.encode())
        return program.returncode == 0, (output if program.returncode == 0 else output + errors).decode()

    def run(self, *words: Any, text: str = "") -> str:
        succeeded, output = self.attempt(*words, text=text)
        if not succeeded:
            raise Failure(f"{words[0]} has failed: {output}")
        return output

    def launch(self, server: int, *words: Any) -> None:
        with open(self.home / f"node{server}-{Path(words[0]).name}.log", "ab") as log:
            self.running[server].append(self.spawn(list(words), stdin=subprocess.DEVNULL, stdout=log, stderr=log))

    def create_role(self, server: int) -> None:
        psql = [self.programs.bindir / "psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", "--host", self.folder(server)]
        wait_for("the primary accepts connections", lambda: self.attempt(*psql, text="SELECT")[0])
        self.run(*psql, text=f"CREATE ROLE bench SUPERUSER LOGIN PASSWORD '{self.password}'")

    def roots(self, server: int) -> list[int]:
        """The processes of a server whose parent is this script. It adopts the postmaster of Patroni."""
        candidates = {processes.postmaster(self.pgdata(server)), *(program.pid for program in self.running[server])}
        return [pid for pid in processes.children(os.getpid()) if pid in candidates]

    def reap(self, server: int, pids: list[int]) -> None:
        for program in self.running[server]:
            program.wait()
        self.running[server].clear()
        for pid in pids:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)

    def kill(self, server: int) -> None:
        self.reap(server, processes.kill(self.roots(server)))

    @contextlib.contextmanager
    def frozen(self, server: int) -> Iterator[None]:
        pids = processes.freeze(self.roots(server))
        try:
            yield
        finally:
            processes.send(pids, signal.SIGCONT)


class Plain(Product):
    """PostgreSQL's synchronous replication, without failover and without encryption."""

    def create(self) -> None:
        bindir = self.programs.bindir
        flags = ["--auth-local=peer", "--auth-host=scram-sha-256", "--data-checksums"]
        self.run(bindir / "initdb", *flags, self.pgdata(1))
        with open(self.pgdata(1) / "pg_hba.conf", "a") as rules:
            rules.write("host all,replication bench 127.0.0.0/8 scram-sha-256\n")
        with open(self.pgdata(1) / "postgresql.conf", "a") as settings:
            settings.write("wal_log_hints = on\nwal_keep_size = '1GB'\n")
        self.start(1)
        self.create_role(1)
        for server in SERVERS[1:]:
            source = ["--host", self.host(1), "--username=bench", "--checkpoint=fast", "--write-recovery-conf"]
            self.run(bindir / "pg_basebackup", *source, "--pgdata", self.pgdata(server))
            self.start(server)
        self.libpq.query(self.connection(1), "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
        self.libpq.query(self.connection(1), "SELECT pg_reload_conf()")

    def start(self, server: int) -> None:
        postgres = self.programs.bindir / "postgres"
        self.launch(server, postgres, "-D", self.pgdata(server), *self.postgres_options(server))

    def complete_primary(self) -> int | None:
        question = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        return 1 if self.libpq.query(self.connection(1), question) == ["2"] else None


class Pgraft(Product):
    """`pgraft run`, with these additional flags."""

    def __init__(self, programs: Programs, flags: list[str], encrypted: bool) -> None:
        super().__init__(programs)
        self.flags, self.encrypted = flags, encrypted

    def create(self) -> None:
        self.run(self.programs.pgraft, "cert", "init", "certs")
        for server in SERVERS:
            self.run(self.programs.pgraft, "cert", "issue", "certs", f"--name=node{server}")
            self.start(server)
        self.create_role(self.primary())

    def start(self, server: int) -> None:
        start = [self.programs.harness, "start", self.members(), f"node{server}", self.folder(server) / "pgraft"]
        flags = [f"--pgdata={self.pgdata(server)}", f"--bindir={self.programs.bindir}", *self.flags]
        if self.encrypted:
            own = self.home / f"certs/node{server}"
            flags += [f"--cert-file={own}.crt", f"--key-file={own}.key", f"--trusted-ca-file={self.home}/certs/ca.crt"]
        self.launch(server, *start, self.programs.pgraft, "run", *flags, "--", *self.postgres_options(server))

    def command(self, *words: str) -> list[Any]:
        return [self.programs.pgraft, "--socket", self.folder(1) / "pgraft/pgraft.sock", "failover", *words]

    def complete_primary(self) -> int | None:
        succeeded, output = self.attempt(*self.command("status", "--json"))
        servers = json.loads(output)["servers"] if succeeded else []
        roles = {one["name"]: one["role"] for one in servers if one["voter"] and one["open"] and not one["blank"]}
        if sorted(roles.values()) != ["primary", "standby", "standby"]:
            return None
        return next(server for server in SERVERS if roles[f"node{server}"] == "primary")

    def switch(self) -> None:
        self.run(*self.command("switch"))

    def epoch(self) -> int:
        return int(json.loads(self.run(*self.command("status", "--json")))["epoch"])

    def peak_mib(self) -> float:
        """The largest resident memory that one of the processes `pgraft run` has had."""
        statuses = [Path(f"/proc/{programs[0].pid}/status").read_text() for programs in self.running.values()]
        return max(int(status.split("VmHWM:")[1].split()[0]) for status in statuses) / 1024


class Patroni(Product):
    """Patroni with `synchronous_mode` and these other settings. Each server also runs one node of etcd."""

    def __init__(self, programs: Programs, settings: dict[str, int]) -> None:
        super().__init__(programs)
        self.timeouts = settings
        self.period_s = settings.get("loop_wait", 10)

    def create(self) -> None:
        for server in SERVERS:
            rest, sql = f"{self.host(server)}:{REST_PORT}", f"{self.host(server)}:{SQL_PORT}"
            configuration = {
                "scope": "bench",
                "name": f"node{server}",
                "etcd3": {"hosts": [f"{self.host(one)}:{STORE_PORT}" for one in SERVERS]},
                "restapi": {"listen": rest, "connect_address": rest},
                "bootstrap": {
                    "dcs": {"synchronous_mode": True, "postgresql": {"use_pg_rewind": True}, **self.timeouts},
                    "initdb": ["data-checksums"],
                },
                "postgresql": {
                    "listen": sql,
                    "connect_address": sql,
                    "data_dir": str(self.pgdata(server)),
                    "bin_dir": str(self.programs.bindir),
                    "pgpass": str(self.folder(server) / "pgpass"),
                    "authentication": {
                        "superuser": {"username": "bench", "password": self.password},
                        "replication": {"username": "replicator", "password": self.password},
                    },
                    "parameters": {"unix_socket_directories": str(self.folder(server))},
                    "pg_hba": ["local all all trust", "host all,replication all 127.0.0.0/8 scram-sha-256"],
                },
            }
            (self.folder(server) / "patroni.yml").write_text(json.dumps(configuration))  # JSON is YAML
            self.start(server)

    def start(self, server: int) -> None:
        peers, clients = (f"http://{self.host(server)}:{port}" for port in (PEER_PORT, STORE_PORT))
        flags = [f"--name=node{server}", f"--data-dir={self.folder(server)}/store"]
        flags += [f"--initial-cluster={self.members('http://')}"]
        flags += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
        flags += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
        self.launch(server, self.programs.etcd, *flags)
        self.launch(server, self.programs.patroni / "bin/patroni", self.folder(server) / "patroni.yml")

    def complete_primary(self) -> int | None:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(f"http://{self.host(1)}:{REST_PORT}/cluster", timeout=5) as answer:
                members = json.load(answer)["members"]
        except (OSError, ValueError):
            return None
        roles = {(one["role"], one["state"]): one["name"] for one in members}
        if set(roles) != {("leader", "running"), ("sync_standby", "streaming"), ("replica", "streaming")}:
            return None
        # The store can be behind, so the primary must confirm it.
        primary = int(roles["leader", "running"].removeprefix("node"))
        question = "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming' ORDER BY sync_state DESC"
        expected = [roles["sync_standby", "streaming"], roles["replica", "streaming"]]
        self.candidate = expected[0]
        return primary if self.libpq.query(self.connection(primary), question) == expected else None

    def switch(self) -> None:
        patronictl = [self.programs.patroni / "bin/patronictl", "-c", self.folder(1) / "patroni.yml"]
        self.run(*patronictl, "switchover", "--force", "--candidate", self.candidate)
