"""A disk for a guest, served by the NBD protocol. Its image file never changes, so each `Disk` begins with the same bytes."""

import contextlib
import mmap
import socket
import struct
import threading
import time

OLDSTYLE_MAGIC = 0x420281861253
REPLY_MAGIC = 0x67446698
# The server has flags, and takes flushes. It offers no forced unit access, so the guest sends a flush instead.
FLAGS = 1 | 4
READ, WRITE, DISCONNECT, FLUSH = range(4)
# An acknowledgement that does not wait for a flush then reaches the journal before that flush.
FLUSH_SECONDS = 0.005


class Disk:
    """With a `journal`, it appends ("write", offset, bytes) and ("flush",) to that."""

    def __init__(self, image, work, journal=None):
        with image.open("r+b") as file:
            self.bytes = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        self.journal = journal
        self.undo = None

        self.path = work / "disk.socket"
        self.path.unlink(missing_ok=True)
        self.listener = socket.create_server(str(self.path), family=socket.AF_UNIX)
        threading.Thread(target=self.serve, daemon=True).start()

    def close(self):
        self.listener.close()

    def write(self, offset, data):
        if self.undo is not None:
            self.undo.append((offset, self.bytes[offset : offset + len(data)]))
        self.bytes[offset : offset + len(data)] = data

    @contextlib.contextmanager
    def temporary_writes(self):
        """Takes back all writes at the end, also those of the guest."""
        self.undo = []
        yield
        undo, self.undo = self.undo, None
        for offset, data in reversed(undo):
            self.write(offset, data)

    def serve(self):
        # A guest whose power is cut ends in the middle of a request.
        with contextlib.suppress(OSError, struct.error), self.listener.accept()[0] as link:
            link.sendall(b"NBDMAGIC" + struct.pack(">QQI", OLDSTYLE_MAGIC, len(self.bytes), FLAGS) + bytes(124))
            requests = link.makefile("rb")
            while self.answer(requests, link):
                pass

    def answer(self, requests, link):
        _, _, command, handle, offset, length = struct.unpack(">IHHQQI", requests.read(28))
        if command == DISCONNECT:
            return False

        if command == WRITE:
            data = requests.read(length)
            self.write(offset, data)
            self.note("write", offset, data)
        elif command == FLUSH and self.journal is not None:
            time.sleep(FLUSH_SECONDS)
            self.note("flush")

        link.sendall(struct.pack(">IIQ", REPLY_MAGIC, 0, handle))
        if command == READ:
            link.sendall(memoryview(self.bytes)[offset : offset + length])
        return True

    def note(self, *event):
        if self.journal is not None:
            self.journal.append(event)
