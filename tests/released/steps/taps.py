"""Proxies between nodes, with which `record.py` keeps frames and loses some."""

import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from typing import ClassVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from support import wait_until

# Selects frames by their kind, whether they are answers, and their body.
FrameFilter = Callable[[int, bool, bytes], bool]

# A frame: length of the body, kind, whether it is an answer, call; then the body.
HEAD = struct.Struct(">IBBQ")
GREETING = b"meridian"
FRAMES_PER_KIND = 12
BODY_BYTES_MAX = 8 << 10
# Kinds of frames.
RAFT_APPEND = 2
RAFT_SNAPSHOT = 6
MAP_CHANGE = 10
SPLIT_POINT = 14
SURVEY = 17
LEADERSHIP_CHECK = 18
STEP = 23
CLIENT_REQUESTS = 26
ETCD_CALLS = 27
BEAT = 28
NEWS = 29
LONG_MAP_CHANGE = 30
ETCD_RELAY = 31
MAP_RELAY = 32
VERIFY = 34


def pieces(heard, at):
    """The whole frames from a place on: kind, whether it is an answer, start and end. The greeting has the kind `None`."""
    if at == 0:
        at = 12 + int.from_bytes(heard[8:12], "big")
        if at > len(heard):
            return
        yield None, False, 0, at
    while at + HEAD.size <= len(heard):
        length, kind, is_reply, _call = HEAD.unpack_from(heard, at)
        end = at + HEAD.size + length
        if end > len(heard):
            return
        yield kind, is_reply, at, end
        at = end


class Tap:
    """A way to a node that keeps what the caller sends."""

    all: ClassVar[list[bytearray]] = []
    loses_nothing = staticmethod(lambda kind, is_reply, body: False)
    # Whether a frame is lost, by its kind, whether it is an answer, and its body.
    loses = loses_nothing

    def __init__(self, target):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.target = target
        self.callers = []
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self):
        while True:
            caller, _ = self.listener.accept()
            heard = bytearray()
            Tap.all.append(heard)
            try:
                called = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                caller.close()
                continue
            self.callers.append(caller)
            threading.Thread(target=self.carry, args=(caller, called, heard), daemon=True).start()
            threading.Thread(target=self.carry, args=(called, caller, None), daemon=True).start()

    def disconnect(self):
        """Ends the open connections. New ones are accepted."""
        while self.callers:
            with contextlib.suppress(OSError):
                self.callers.pop().shutdown(socket.SHUT_RDWR)

    @staticmethod
    def carry(source, to, heard):
        sent = 0
        try:
            while data := source.recv(1 << 16):
                if heard is not None:
                    heard += data
                if heard is None or not heard.startswith(GREETING):
                    to.sendall(data)
                    continue
                for kind, is_reply, start, end in pieces(heard, sent):
                    if not Tap.loses(kind, is_reply, heard[start + HEAD.size:end]):
                        to.sendall(heard[start:end])
                    sent = end
        except OSError:
            pass
        for end in (source, to):
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass


def heard_frames():
    """Frames of different lengths, by their kind and whether they are answers. The greetings have the kind `None`."""
    kinds = {}
    for heard in map(bytes, Tap.all):
        if not heard.startswith(GREETING):
            continue
        for kind, is_reply, start, end in pieces(heard, 0):
            if kind != 0 and end - start - HEAD.size <= BODY_BYTES_MAX:
                kinds.setdefault((kind, is_reply), {})[end - start] = heard[start:end]
    return kinds


def sample(kinds):
    """A few frames of each kind, one after the other."""
    frames = b""
    for key, by_length in sorted(kinds.items()):
        kept = [by_length[length] for length in sorted(by_length)][::-(-len(by_length) // FRAMES_PER_KIND)]
        print(f"frames of kind and answer {key}: {len(kept)} of {len(by_length)} lengths")
        frames += b"".join(kept)
    return frames


def write_frames(to):
    """Keeps a hello, and frames of every kind and of different lengths."""
    kinds = heard_frames()
    greeting = next(iter(kinds.pop((None, False)).values()))
    (to / "hello.bin").write_bytes(greeting[12:])
    (to / "frames.bin").write_bytes(sample(kinds))


def all_frames():
    """Every frame that was heard, with its kind."""
    for heard in map(bytes, Tap.all):
        if heard.startswith(GREETING):
            yield from ((kind, heard[start:end]) for kind, _, start, end in pieces(heard, 0) if kind is not None)


def first_frame(is_wanted: FrameFilter):
    """Returns a frame that the filter selects, or `None`."""
    for kind, frame in all_frames():
        _, _, is_reply, _ = HEAD.unpack_from(frame)
        if is_wanted(kind, is_reply, frame[HEAD.size :]):
            return frame
    return None


def has_field(wanted_kind: int, wants_reply: bool, number: int) -> FrameFilter:
    """Selects the frames whose body is a protobuf message with this field."""

    def is_wanted(kind: int, is_reply: bool, body: bytes) -> bool:
        if (kind, is_reply) != (wanted_kind, wants_reply):
            return False
        return any(field.field_number == number for field in UnknownFieldSet(Empty.FromString(body)))

    return is_wanted


def provoke(action: Callable[[], None], filters: list[FrameFilter]) -> bytes:
    """Repeats an action until each filter has selected a frame. Returns these frames."""

    def act_and_look() -> bool:
        action()
        return all(map(first_frame, filters))

    wait_until(f"{action.__name__} sends its frames", act_and_look)
    return b"".join(map(first_frame, filters))
