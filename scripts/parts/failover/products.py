"""Three PostgreSQL servers on this computer: under `pgraft run`, under Patroni, or with nothing but replication."""

import contextlib
import json
import os
import pwd
import random
import re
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

ROOT = Path(__file__).resolve().parents[3]
SERVERS = (1, 2, 3)
# The ports are below those that Linux gives to outgoing connections.
SQL_PORT, PEER_PORT, STORE_PORT, REST_PORT = 15432, 17001, 12379, 18008


@dataclass
class Programs:
    """The paths of the programs. `home` gets all files."""

    home: Path
    bindir: Path
    patroni: Path = Path()
    etcd: Path = Path()
    encrypts: bool = True  # the connections between the servers
    disks: Path | None = None  # Has a folder for each server, with whose group the server runs.


class Product(ABC):
    """A cluster. Its servers have the numbers 1 to 3, and each consists of all programs of one computer.

    The folder is laid out as by scripts/cluster: each program runs under keeper.py, and has a .pid and a .log file.
    """

    period_s = 1.0  # How often it looks at the primary. A fault comes at a random time within this period.

    def __init__(self, programs: Programs) -> None:
        self.programs, self.libpq = programs, Libpq(programs.bindir)
        self.home = programs.home / f"{type(self).__name__.lower()}-{secrets.token_hex(2)}"
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(self.home), "LC_ALL": "C.UTF-8"}

    @abstractmethod
    def create(self) -> None:
        """Starts all servers for the first time. The superuser `demo` can then connect with the file `password`."""

    @abstractmethod
    def start(self, server: int) -> None: ...

    @abstractmethod
    def address(self, server: int) -> str:
        """The host and the port, as in a connection string."""

    @abstractmethod
    def complete_primary(self) -> int | None:
        """The primary, if both standbys follow it and the cluster is ready for a failover."""

    @abstractmethod
    def client_packets(self) -> list[str]:
        """Conditions of iptables for the packets from and to its clients."""

    @abstractmethod
    def packets_to(self, server: int) -> str:
        """The condition of nft for the packets to the ports on which it listens for other servers."""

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
                processes.destroy(self.roots(server), self.pgdata(server))
                self.wait_for_end(server)
                shutil.rmtree(self.folder(server), ignore_errors=True)
        shutil.rmtree(self.home)

    def primary(self, seconds: float = 300) -> int:
        """Waits for `complete_primary`."""

        def look() -> int | None:
            for server in SERVERS:
                if None in self.keepers(server):
                    raise Failure(f"a program of server {server} has ended")
            return self.complete_primary()

        return wait_for("the cluster is complete", look, seconds)

    def folder(self, server: int) -> Path:
        return self.home / f"node{server}"

    def pgdata(self, server: int) -> Path:
        return self.folder(server) / "postgresql"

    def connection(self, server: int, role: str = "read-write") -> str:
        login = f"user=demo passfile={self.home}/password dbname=postgres"
        return f"{self.address(server)} {login} target_session_attrs={role} connect_timeout=10 sslmode=disable"

    def attempt(self, *words: Any, text: str = "") -> tuple[bool, str]:
        """Runs a program. Returns whether it has succeeded, and its output, or else its errors."""
        done = subprocess.run(
            list(map(str, words)), cwd="/", env=self.environment, input=text, capture_output=True, text=True, check=False
        )
        return done.returncode == 0, done.stdout if done.returncode == 0 else done.stdout + done.stderr

    def run(self, *words: Any, text: str = "") -> str:
        succeeded, output = self.attempt(*words, text=text)
        if not succeeded:
            raise Failure(f"{' '.join(map(str, words))} has failed: {output}")
        return output

    def keepers(self, server: int) -> list[int | None]:
        return [processes.keeper(file, self.pgdata(server)) for file in self.home.glob(f"node{server}*.pid")]

    def roots(self, server: int) -> list[int]:
        """The children of the keepers. A keeper adopts the postmaster of Patroni."""
        return [pid for keeper in self.keepers(server) if keeper for pid in processes.children(keeper)]

    def wait_for_end(self, server: int) -> None:
        wait_for(f"server {server} has ended", lambda: not any(self.keepers(server)), pause=0.01)

    def kill(self, server: int) -> None:
        processes.kill(self.roots(server))
        self.wait_for_end(server)

    @contextlib.contextmanager
    def frozen(self, *servers: int) -> Iterator[None]:
        pids = processes.freeze(pid for server in servers for pid in self.roots(server))
        try:
            yield
        finally:
            processes.send(pids, signal.SIGCONT)


class Pgraft(Product):
    """The servers of `scripts/cluster --failover`. The variables reach `pgraft run`."""

    def __init__(self, programs: Programs, variables: dict[str, str]) -> None:
        super().__init__(programs)
        self.environment |= {"PGRAFT_CLUSTER_HOME": str(self.home), "PGRAFT_BINDIR": str(programs.bindir), **variables}
        if programs.disks:
            self.environment["PGRAFT_BENCH_DISKS"] = str(programs.disks)

    def cluster(self, *words: object) -> str:
        return self.run(ROOT / "scripts/cluster", *words)

    def create(self) -> None:
        self.cluster("--init", "--failover")

    def start(self, server: int) -> None:
        self.cluster("--start", server)

    def switch(self) -> None:
        self.cluster("--switch")

    def address(self, server: int) -> str:
        return f"host=127.0.0.1 port={(self.home / 'ports').read_text().split()[server - 1]}"

    def client_packets(self) -> list[str]:
        return [f"--{end} {port}" for port in (self.home / "ports").read_text().split() for end in ("sport", "dport")]

    def packets_to(self, server: int) -> str:
        ports = re.findall(r'_address = ".*:(\d+)"', (self.folder(server) / "pgraft.toml").read_text())
        return f"tcp dport {{ {', '.join(ports)} }}"

    def status(self) -> Any:
        return json.loads(self.cluster("--pgraft", 1, "failover", "status", "--json"))

    def complete_primary(self) -> int | None:
        try:
            servers = self.status()["servers"]
        except Failure:
            return None
        roles = {one["name"]: one["role"] for one in servers if one["voter"] and one["open"] and not one["blank"]}
        if sorted(roles.values()) != ["primary", "standby", "standby"]:
            return None
        return next(server for server in SERVERS if roles[f"node{server}"] == "primary")

    def peak_mib(self) -> float:
        """The largest resident memory that one of the processes `pgraft run` has had."""
        return max(processes.peak_mib(self.roots(server)[0]) for server in SERVERS)


class Other(Product):
    """Servers without pgraft, which scripts/cluster cannot start. Each has an address of its own."""

    def __init__(self, programs: Programs) -> None:
        super().__init__(programs)
        self.network, self.password = f"127.{random.randint(1, 250)}.{random.randint(1, 250)}", secrets.token_hex(16)
        self.environment |= {"PGPASSWORD": self.password, "PGPORT": str(SQL_PORT), "PGDATABASE": "postgres"}
        user, self.as_user = pwd.getpwuid(os.getuid()), []
        if user.pw_uid == 0:  # PostgreSQL refuses to run as root.
            user = pwd.getpwnam("postgres" if self.attempt("id", "postgres")[0] else "nobody")
            self.as_user = ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", "--"]
        self.home.mkdir(mode=0o700)
        if programs.disks:
            for server in SERVERS:
                self.folder(server).symlink_to(programs.disks / str(server))
        for folder in (self.home, *map(self.folder, SERVERS)):
            folder.mkdir(exist_ok=True)
            folder.chmod(0o700)
            os.chown(folder, user.pw_uid, -1 if programs.disks else user.pw_gid)
        (self.home / "password").touch(mode=0o600)
        (self.home / "password").write_text(f"*:*:*:demo:{self.password}\n")
        self.sslmode = "require" if programs.encrypts else "disable"
        request = ["req", "-x509", "-nodes", "-subj", "/CN=bench", "-keyout", self.home / "key", "-out", self.home / "crt"]
        self.run(*self.as_user, "openssl", *request)

    def host(self, server: int) -> str:
        return f"{self.network}.{server}"

    def client_host(self, server: int) -> str:
        return self.host(server + 10)

    def address(self, server: int) -> str:
        return f"host={self.client_host(server)} port={SQL_PORT}"

    def client_packets(self) -> list[str]:
        return [f"--{end} {self.client_host(server)}" for server in SERVERS for end in ("source", "destination")]

    def packets_to(self, server: int) -> str:
        return f"ip daddr {self.host(server)}"

    def settings(self) -> dict[str, str]:
        """Those of PostgreSQL that both peers share."""
        options = self.environment.get("PGRAFT_POSTGRES_OPTIONS", "").split()
        files = {"ssl": "on", "ssl_cert_file": f"{self.home}/crt", "ssl_key_file": f"{self.home}/key"}
        return dict(it.removeprefix("--").split("=") for it in options) | (files if self.programs.encrypts else {})

    def launch(self, server: int, program: Path, *words: Any) -> None:
        files = self.home / f"node{server}-{program.name}"
        as_user = (re.sub("(?<=--regid=).*", str(self.folder(server).stat().st_gid), it) for it in self.as_user)
        self.run(ROOT / "scripts/parts/failover/launch", files, self.pgdata(server), *as_user, program, *words)


class Plain(Other):
    """PostgreSQL's synchronous replication, without failover."""

    def create(self) -> None:
        def command(name: str) -> list[Any]:
            return [*self.as_user, self.programs.bindir / name]

        self.run(*command("initdb"), "--auth-local=trust", "--auth-host=scram-sha-256", "--data-checksums", self.pgdata(1))
        with open(self.pgdata(1) / "pg_hba.conf", "a") as rules:
            rules.write("host all,replication demo 127.0.0.0/8 scram-sha-256\n")
        with open(self.pgdata(1) / "postgresql.conf", "a") as settings:
            settings.write("wal_log_hints = on\nwal_keep_size = '128MB'\n")
            settings.writelines(f"{name} = '{value}'\n" for name, value in self.settings().items())
        self.start(1)
        psql = [*command("psql"), "--no-psqlrc", "--set=ON_ERROR_STOP=1", "--host", self.folder(1)]
        wait_for("the primary accepts connections", lambda: self.attempt(*psql, text="SELECT")[0])
        self.run(*psql, text=f"CREATE ROLE demo SUPERUSER LOGIN PASSWORD '{self.password}'")
        for server in SERVERS[1:]:
            source = ["--host", self.host(1), "--username=demo", "--checkpoint=fast", "--write-recovery-conf"]
            self.run(*command("pg_basebackup"), *source, f"--dbname=sslmode={self.sslmode}", "--pgdata", self.pgdata(server))
            self.start(server)
        self.libpq.query(self.connection(1), "ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
        self.libpq.query(self.connection(1), "SELECT pg_reload_conf()")

    def start(self, server: int) -> None:
        hosts = f"{self.host(server)},{self.client_host(server)}"
        options = ["-D", self.pgdata(server), "-p", SQL_PORT, "-h", hosts, "-k", self.folder(server)]
        self.launch(server, self.programs.bindir / "postgres", *options)

    def complete_primary(self) -> int | None:
        question = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
        return 1 if self.libpq.query(self.connection(1), question) == ["2"] else None


class Patroni(Other):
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
                    "listen": f"{self.host(server)},{self.client_host(server)}:{SQL_PORT}",
                    "connect_address": sql,
                    "data_dir": str(self.pgdata(server)),
                    "bin_dir": str(self.programs.bindir),
                    "pgpass": str(self.folder(server) / "pgpass"),
                    "authentication": {
                        "superuser": {"username": "demo", "password": self.password},
                        "replication": {"username": "replicator", "password": self.password, "sslmode": self.sslmode},
                    },
                    "parameters": {"unix_socket_directories": str(self.folder(server)), **self.settings()},
                    "pg_hba": ["local all all trust", "host all,replication all 127.0.0.0/8 scram-sha-256"],
                },
            }
            (self.folder(server) / "patroni.yml").write_text(json.dumps(configuration))  # JSON is YAML
            self.start(server)

    def start(self, server: int) -> None:
        peers, clients = (f"http://{self.host(server)}:{port}" for port in (PEER_PORT, STORE_PORT))
        flags = [f"--name=node{server}", f"--data-dir={self.folder(server)}/store"]
        flags += ["--initial-cluster=" + ",".join(f"node{one}=http://{self.host(one)}:{PEER_PORT}" for one in SERVERS)]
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
