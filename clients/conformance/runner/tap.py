"""Reads the requests that a client sends over a plain connection, so that tests can count them."""

from dataclasses import dataclass

import hpack

from runner.api import kv

#: The beginning of a plain gRPC connection. Connections between nodes begin otherwise.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# The types, flags and sizes of frames are those of RFC 9113.
DATA, HEADERS, CONTINUATION = 0, 1, 9
END_HEADERS, PRIORITY = 0x4, 0x20
FRAME_HEADER_BYTES, PRIORITY_BYTES = 9, 5
#: gRPC puts a flag and the length before each message.
MESSAGE_HEADER_BYTES = 5


@dataclass(frozen=True)
class Request:
    """A message of a call, or one request of a pipeline."""

    #: The address to which the client has connected.
    address: str
    #: Such as `Pipeline` or `Transact`.
    method: str
    encoded: bytes

    def count(self, text):
        """How often a key, or a part of one, occurs in the request."""
        return self.encoded.count(text.encode("latin-1"))

    def names_partition(self):
        return self.method == "Pipeline" and kv.Request.FromString(self.encoded).HasField("route")


class Tap:
    """Follows one connection. No gRPC library pads its frames, so this does not know padding."""

    def __init__(self):
        self._preface_left = len(PREFACE)
        self._unread = bytearray()
        self._header_block = b""
        self._headers = hpack.Decoder()
        # Clients use a larger table if the node allows it.
        self._headers.max_allowed_table_size = 1 << 20
        #: For each stream, its method and the beginning of its next message.
        self._streams = {}

    def messages(self, data):
        """Takes the next bytes of the client, and returns the messages that they complete, each with its method."""
        self._unread += data[self._preface_left :]
        self._preface_left = max(0, self._preface_left - len(data))
        complete = []
        while len(self._unread) >= (end := FRAME_HEADER_BYTES + int.from_bytes(self._unread[:3], "big")):
            kind, flags = self._unread[3:5]
            stream = int.from_bytes(self._unread[5:FRAME_HEADER_BYTES], "big")
            payload = bytes(self._unread[FRAME_HEADER_BYTES:end])
            del self._unread[:end]
            if kind == DATA:
                complete += self._read_data(stream, payload)
            elif kind in (HEADERS, CONTINUATION):
                self._read_headers(stream, flags, payload)
        return complete

    def _read_headers(self, stream, flags, payload):
        self._header_block += payload[PRIORITY_BYTES:] if flags & PRIORITY else payload
        if flags & END_HEADERS:
            path = dict(self._headers.decode(self._header_block))[":path"]
            self._streams[stream] = (path.rsplit("/", 1)[1], bytearray())
            self._header_block = b""

    def _read_data(self, stream, payload):
        method, unread = self._streams[stream]
        unread += payload
        while len(unread) >= (end := MESSAGE_HEADER_BYTES + int.from_bytes(unread[1:MESSAGE_HEADER_BYTES], "big")):
            yield method, bytes(unread[MESSAGE_HEADER_BYTES:end])
            del unread[:end]


def requests_of(address, method, message):
    if method != "Pipeline":
        return [Request(address, method, message)]
    requests = kv.PipelineRequest.FromString(message).requests
    return [Request(address, method, one.SerializeToString()) for one in requests]


class Traffic:
    """What clients have sent to some proxies, and received from them, while a test recorded it."""

    def __init__(self):
        self.requests = []
        #: The address of each new connection, also of a refused one.
        self.connections = []
        #: The size of each piece that a node has sent.
        self.answered = []

    def naming(self, text):
        return [request for request in list(self.requests) if request.count(text)]
