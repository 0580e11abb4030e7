"""A process that carries IP packets between network namespaces, and delays, limits or drops them.

Its arguments are the namespaces of the sites 1, 2, and so on. It adds the interface `wan` to each. Each line of its
input is `[from, to, shape]` in JSON, where a shape of `null` changes nothing. It answers with the bytes that this link
has carried. It ends when its input ends.
"""

import contextlib
import ctypes
import fcntl
import heapq
import itertools
import json
import os
import random
import select
import struct
import sys
import time
from dataclasses import dataclass

TUNSETIFF = 0x400454CA
TUNSETOFFLOAD = 0x400454D0
TUN_FLAGS = 0x5001  # IFF_TUN, IFF_NO_PI and IFF_VNET_HDR
OFFLOADS = 3  # TUN_F_CSUM and TUN_F_TSO4: the kernel passes up to 64 KiB of TCP segments as one packet.
HEADER_BYTES = 10  # IFF_VNET_HDR puts this header before each packet.
DESTINATION_AT = HEADER_BYTES + 19  # The last byte of the destination address is the number of a site.
PACKET_BYTES_MAX = 70_000
PACKETS_PER_TURN = 64
QUEUE_S = 0.1  # A link with a rate queues packets for this long, and drops the rest.


@dataclass(frozen=True)
class Shape:
    """How a link treats packets."""

    rtt_ms: float = 2
    mbit: int = 0  # 0 is no limit.
    loss: float = 0  # 1 disconnects the sites.


@dataclass
class Link:
    """One direction between two sites."""

    shape: Shape = Shape()
    busy_until: float = 0
    carried: int = 0

    def arrival(self, size: int) -> float | None:
        """Takes a packet. Returns when it arrives, or `None` if it is dropped."""
        leaves = time.monotonic()
        if random.random() < self.shape.loss:
            return None
        if self.shape.mbit:
            if self.busy_until > leaves + QUEUE_S:
                return None
            leaves = max(leaves, self.busy_until) + size * 8e-6 / self.shape.mbit
            self.busy_until = leaves
        self.carried += size
        return leaves + self.shape.rtt_ms / 2000


def enter(namespace: str) -> None:
    """Moves the calling thread into a network namespace."""
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")


def add_interface(namespace: str) -> int:
    enter(namespace)
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH", b"wan", TUN_FLAGS))
    fcntl.ioctl(tun, TUNSETOFFLOAD, OFFLOADS)
    return tun


class Relay:
    def __init__(self, namespaces: list[str]) -> None:
        self.tuns = {site: add_interface(name) for site, name in enumerate(namespaces, 1)}
        self.links = {pair: Link() for pair in itertools.permutations(self.tuns, 2)}
        self.in_flight: list[tuple[float, int, int, bytes]] = []  # A heap of arrival, number, site and packet.
        self.numbers = itertools.count()

    def run(self) -> None:
        sites = {tun: site for site, tun in self.tuns.items()}
        while True:
            wait = max(0, self.in_flight[0][0] - time.monotonic()) if self.in_flight else None
            for ready in select.select([*sites, sys.stdin.fileno()], [], [], wait)[0]:
                if ready in sites:
                    self.receive(sites[ready])
                elif line := sys.stdin.readline():
                    self.answer(line)
                else:
                    return
            self.deliver()

    def answer(self, line: str) -> None:
        source, to, shape = json.loads(line)
        link = self.links[source, to]
        if shape:
            link.shape = Shape(**shape)
        print(link.carried, flush=True)

    def receive(self, source: int) -> None:
        for _ in range(PACKETS_PER_TURN):
            try:
                packet = os.read(self.tuns[source], PACKET_BYTES_MAX)
            except BlockingIOError:
                return
            is_ipv4 = packet[HEADER_BYTES] >> 4 == 4
            to = packet[DESTINATION_AT]
            link = self.links.get((source, to))
            if is_ipv4 and link and (arrival := link.arrival(len(packet))):
                heapq.heappush(self.in_flight, (arrival, next(self.numbers), to, packet))

    def deliver(self) -> None:
        while self.in_flight and self.in_flight[0][0] <= time.monotonic():
            _, _, to, packet = heapq.heappop(self.in_flight)
            os.write(self.tuns[to], packet)


if __name__ == "__main__":
    with contextlib.suppress(PermissionError):
        os.nice(-10)  # A busy machine should not add delay.
    Relay(sys.argv[1:]).run()
