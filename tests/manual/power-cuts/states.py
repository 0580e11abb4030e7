"""Makes the crash states of a journal."""

import bisect
from collections import Counter, defaultdict

BLOCK_BYTES = 4096
SEGMENT_MAGIC = b"MRDNLOG"
SEGMENT_HEAD_BYTES = 40
# The parts of the unflushed blocks that can have reached the disk.
SHARES = [0, 0.2, 0.5, 0.5, 0.9, 1]


def choose_flushes(journal, count, chance):
    """How many states to make at which flush: up to a quarter in the first start, and a third around new segments and backups."""
    flushes = [place for place, event in enumerate(journal) if event[0] == "flush"]
    formed = journal.index(("acknowledged", "cluster", True))

    heads = set()
    rare = set()
    for place, event in enumerate(journal):
        at = bisect.bisect(flushes, place)
        if event[0] == "write" and event[2].startswith(SEGMENT_MAGIC) and event[2][:SEGMENT_HEAD_BYTES] not in heads:
            heads.add(event[2][:SEGMENT_HEAD_BYTES])
            rare.update(flushes[max(at - 4, 0) : at + 10])
        elif event[:2] == ("acknowledged", "backups"):
            rare.update(flushes[at : at + 2])
    assert len(heads) > 1, "the run has not filled a segment"

    chosen = []
    for places, most in [([place for place in flushes if place < formed], count // 4), (sorted(rare), count // 3)]:
        chosen += chance.sample(places, min(len(places), most))
    rest = sorted(set(flushes) - set(chosen))
    chosen += chance.sample(rest, min(len(rest), count - len(chosen)))
    return Counter(chosen + chance.choices(flushes, k=count - len(chosen)))


def write_some_blocks(disk, writes, share, chance):
    for offset, data in writes:
        for at in range(0, len(data), BLOCK_BYTES):
            if chance.random() < share:
                disk.write(offset + at, data[at : at + BLOCK_BYTES])


def crash_states(journal, disk, count, chance, is_lying):
    """Puts the disk into one state after the other. Yields its name, and the values that each item may have."""
    chosen = choose_flushes(journal, count, chance)
    step = ""
    unflushed = []
    allowed = defaultdict(lambda: {None})
    # A change without an answer can take effect at any later time.
    unknown = defaultdict(set)

    for place, (kind, *event) in enumerate(journal):
        for _ in range(chosen[place]):
            share = chance.choice(SHARES)
            with disk.temporary_writes():
                write_some_blocks(disk, unflushed, share, chance)
                name = f"event {place}, {share} of the unflushed blocks, after `{step}`"
                yield name, {item: set(values) for item, values in allowed.items()}

        if kind == "write":
            unflushed.append(event)
        elif kind == "flush" and (not is_lying or chance.random() < 0.1):
            for offset, data in unflushed:
                disk.write(offset, data)
            unflushed.clear()
        elif kind == "step":
            step = event[0]
        elif kind == "sent":
            allowed[event[0]].add(event[1])
        elif kind == "unknown":
            unknown[event[0]].add(event[1])
        elif kind == "acknowledged":
            allowed[event[0]] = {event[1]} | unknown[event[0]]
