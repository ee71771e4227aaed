"""Delays the packets between servers, as the line between two zones does.

It uses a queue of netfilter, because the kernels of many virtual machines have no netem.
"""

import contextlib
import ctypes
import multiprocessing
import os
import select
import socket
import statistics
import struct
import subprocess
import time
from collections import deque
from collections.abc import Iterator

from failover.client import Failure

ROUND_TRIP_S = 0.001
CLONE_NEWNET, PR_SET_TIMERSLACK, NETLINK_NETFILTER = 0x40000000, 29, 12
# From linux/netfilter/nfnetlink_queue.h: the types of messages, of their attributes, and their values.
PACKET, CONFIG, VERDICT_BATCH = 0x300, 0x302, 0x303
COMMAND, PARAMETERS, VERDICT = 1, 2, 2
BIND, COPY_META, ACCEPT = 1, 1, 1
PACKET_ID_AT = 24


def isolate() -> bool:
    """Moves this process into a network of its own, which ends with its last process. Returns whether it may."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        return False
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    return True


def message(kind: int, attribute: int, value: bytes) -> bytes:
    """A request for the queue 0."""
    return struct.pack("IHHII4xHH", 24 + len(value), kind, 1, 0, 0, 4 + len(value), attribute) + value


def hold_packets(queue: socket.socket) -> None:
    ctypes.CDLL(None).prctl(PR_SET_TIMERSLACK, 1, 0, 0, 0)
    with contextlib.suppress(PermissionError):  # Otherwise busy servers would lengthen the delay.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    held: deque[tuple[float, bytes]] = deque()
    while True:
        if select.select([queue], [], [], max(held[0][0] - time.monotonic(), 0) if held else None)[0]:
            packet = queue.recv(4096)
            if struct.unpack_from("H", packet, 4)[0] == PACKET:
                held.append((time.monotonic() + ROUND_TRIP_S / 2, packet[PACKET_ID_AT : PACKET_ID_AT + 4]))
        last = None
        while held and held[0][0] <= time.monotonic():
            last = held.popleft()[1]
        if last:
            queue.send(message(VERDICT_BATCH, VERDICT, struct.pack("!I", ACCEPT) + last))


def round_trip_s() -> float:
    times = []
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname(), 5) as near,
        server.accept()[0] as far,
    ):
        for _ in range(200):
            began = time.monotonic()
            near.send(b"x")
            far.send(far.recv(1))
            near.recv(1)
            times.append(time.monotonic() - began)
    return statistics.median(times)


@contextlib.contextmanager
def delayed(clients: list[str]) -> Iterator[float]:
    """Delays all of TCP but the packets that match these conditions of iptables. Gives the measured round trip."""
    if os.readlink("/proc/self/ns/net") == os.readlink(f"/proc/{os.getppid()}/ns/net"):
        raise Failure("packets are delayed only in a network of the benchmark's own")
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as queue:
        queue.send(message(CONFIG, COMMAND, struct.pack("!B3x", BIND)))
        queue.send(message(CONFIG, PARAMETERS, struct.pack("!IB3x", 0, COPY_META)))
        holder = multiprocessing.get_context("fork").Process(target=hold_packets, args=[queue])
        holder.start()
    try:
        for rule in [*(f"{condition} --jump ACCEPT" for condition in clients), "--jump NFQUEUE"]:
            subprocess.run(["iptables", "--append", "OUTPUT", "--protocol", "tcp", *rule.split()], check=True)
        if not ROUND_TRIP_S <= (measured := round_trip_s()) < 1.5 * ROUND_TRIP_S:
            raise Failure(f"the round trip is {measured * 1000:.2f} ms instead of 1 ms; use an idle computer")
        yield measured
    finally:
        subprocess.run(["iptables", "--flush", "OUTPUT"], check=False)
        holder.kill()
        holder.join()
