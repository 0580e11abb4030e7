"""Two name servers for the programs in a bed. They answer from the same records."""

import socket
import struct
import threading

from bed import Bed, host

HEADER_BYTES = 12
TYPE_A = 1


class NameServers:
    """They run in the first two sites. A site N has the name `siteN.test`."""

    def __init__(self, bed: Bed) -> None:
        self.records = {f"site{site}.test": [host(site)] for site in bed.sites}
        self.silent: set[int] = set()
        for site in (1, 2):
            port = bed.open_socket(site, socket.SOCK_DGRAM)
            port.bind((host(site), 53))
            threading.Thread(target=self._serve, args=(site, port), daemon=True).start()
        (bed.folder / "resolv.conf").write_text(f"nameserver {host(1)}\nnameserver {host(2)}\n")

    def _serve(self, site: int, port: socket.socket) -> None:
        with port:
            try:
                while True:
                    query, caller = port.recvfrom(512)
                    if site not in self.silent:
                        port.sendto(self._answer(query), caller)
            except OSError:
                return  # The bed is gone, or no query has come for a minute.

    def _answer(self, query: bytes) -> bytes:
        """The format is that of RFC 1035, 4.1."""
        labels = []
        rest = query[HEADER_BYTES:]
        while length := rest[0]:
            labels.append(rest[1 : 1 + length].decode())
            rest = rest[1 + length :]
        question = query[HEADER_BYTES : len(query) - len(rest) + 5]
        found = self.records.get(".".join(labels), []) if int.from_bytes(rest[1:3], "big") == TYPE_A else []
        header = query[:2] + struct.pack("!5H", 0x8180, 1, len(found), 0, 0)
        record = struct.pack("!HHHIH", 0xC000 | HEADER_BYTES, TYPE_A, 1, 0, 4)
        return header + question + b"".join(record + socket.inet_aton(address) for address in found)
