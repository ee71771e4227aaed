"""Gives each server of a cluster a disk that can stall, and links that can be cut or slowed. It needs root."""

import contextlib
import ctypes
import itertools
import os
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from failover import line
from failover.client import Failure
from failover.command import run
from failover.products import SERVERS, Product

CLONE_NEWNS = 0x20000
FIRST_GROUP = 64200
QUEUE_S = 0.1


def isolate() -> None:
    """Gives this process a network and mounts of its own. Nothing can be downloaded after this call."""
    if not line.isolate() or ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
        raise Failure("the part twin needs namespaces and loop devices; run it as root, or choose other --parts")
    run("mount", "--make-rprivate", "/")
    run("ip", "link", "set", "lo", "mtu", "1500", "gso_max_segs", "4")
    run("tc", "qdisc", "add", "dev", "lo", "root", "handle", "1:", "htb")


@contextlib.contextmanager
def mounted(image: Path, folder: Path, options: str) -> Iterator[None]:
    folder.mkdir(parents=True)
    run("truncate", "--size=8G", image)
    run("mkfs.ext4", "-q", "-N", "30000", "-J", "size=16", image)
    run("mount", "--options", options, image, folder)
    try:
        yield
    finally:
        run("umount", "--lazy", folder)
        image.unlink()


class Hardware:
    """Each server runs with the group that owns its disk, by which netfilter knows its packets."""

    def __init__(self, home: Path, number: int) -> None:
        self.disks, self.table = home / f"disks{number}", f"ip twin{number}"
        self.groups = {server: FIRST_GROUP + 10 * number + server for server in SERVERS}
        self.losses = 0
        self.bits = {server: 1 << (len(SERVERS) * number + server) for server in SERVERS}

    @contextlib.contextmanager
    def created(self) -> Iterator[None]:
        """A disk is a file in another file system. While that one is frozen, cached data can still be read and changed."""
        with contextlib.ExitStack() as mounts:
            for server, group in self.groups.items():
                below, disk = self.disks / f"below{server}", self.disks / str(server)
                mounts.enter_context(mounted(below.with_suffix(".image"), below, "loop,nobarrier"))
                mounts.enter_context(mounted(below / "image", disk, "loop"))
                os.chown(disk, -1, group)
            yield

    def connect(self, product: Product) -> None:
        """Marks each connection with a bit for the server that has opened it, and one for the server that listens."""
        # Another server can have used the same ports for a lost attempt, whose mark is still there.
        marks = f"tcp flags & (syn | ack) == syn ct mark set ct mark and {0xFFFFFFFF - sum(self.bits.values())};"
        marks += "".join(
            f"{condition} ct mark set ct mark or {self.bits[server]};"
            for server, group in self.groups.items()
            for condition in (f"meta skgid {group}", product.packets_to(server))
        )
        # TCP would notice a packet that is dropped on its way out.
        run("nft", f"""table {self.table} {{
            counter lost {{ }}
            chain marks {{ type filter hook output priority 0; {marks} }}
            chain outgoing {{ type filter hook output priority 1; }}
            chain incoming {{ type filter hook input priority 0; }}
        }}""")

    @contextlib.contextmanager
    def rule(self, chain: str, servers: list[int], action: str) -> Iterator[None]:
        """Applies to the connections between these servers and any other one."""
        links = {str(self.bits[one] | self.bits[other]) for one, other in itertools.product(servers, SERVERS) if one != other}
        run("nft", f"add rule {self.table} {chain} ct mark {{ {', '.join(links)} }} {action}")
        try:
            yield
        finally:
            run("nft", f"flush chain {self.table} {chain}")

    @contextlib.contextmanager
    def cut(self, servers: list[int]) -> Iterator[None]:
        with self.rule("incoming", servers, "counter name lost drop"):
            yield

    def take_losses(self) -> int:
        """The number of packets that were lost since the last call."""
        printed = subprocess.check_output(["nft", f"list counter {self.table} lost"], text=True)
        before, self.losses = self.losses, int(re.findall(r"packets (\d+)", printed)[0])
        return self.losses - before

    @contextlib.contextmanager
    def slowed(self, sender: int, receivers: list[int], bytes_per_s: int) -> Iterator[None]:
        name = f"1:{self.groups[sender] - FIRST_GROUP}"
        link = ["dev", "lo", "classid", name]
        run("tc", "class", "add", *link, "parent", "1:", "htb", "rate", f"{bytes_per_s}bps", "quantum", "1500")
        run("tc", "qdisc", "add", "dev", "lo", "parent", name, "bfifo", "limit", str(round(bytes_per_s * QUEUE_S)))
        with self.rule("outgoing", receivers, f"meta skgid {self.groups[sender]} meta priority set {name}"):
            yield
        if not re.search(rb"overlimits [1-9]", subprocess.check_output(["tc", "-s", "class", "show", *link])):
            raise Failure("the slow link has delayed no packet")
        run("tc", "class", "delete", *link)

    @contextlib.contextmanager
    def stalled(self, servers: list[int]) -> Iterator[None]:
        def write(server: int) -> None:
            with open(self.disks / f"{server}/probe", "wb", buffering=0) as file:
                file.write(b"x")
                os.fsync(file.fileno())

        with ThreadPoolExecutor() as threads, contextlib.ExitStack() as frozen:
            for server in servers:
                run("fsfreeze", "--freeze", self.disks / f"below{server}")
                frozen.callback(run, "fsfreeze", "--unfreeze", self.disks / f"below{server}")
            writes = [threads.submit(write, server) for server in servers]
            yield
            if any(it.done() for it in writes):
                raise Failure("a write to a stalled disk has not waited")
