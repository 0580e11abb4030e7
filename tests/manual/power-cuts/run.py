#!/usr/bin/env python3
"""Cuts the power under a node on a real file system, at many moments of one recorded run.

    tests/manual/power-cuts/run.py PROGRAM ext4 xfs btrfs

1. A node runs in a virtual machine with Debian's kernel. One journal records the writes and flushes of its disk, and the requests
   and acknowledgements of its clients (recording.py).
2. A crash state is the disk just before a flush ends: all flushed writes, and none, some or all blocks of the others (states.py).
3. A second machine mounts each state, and copies its files out. A node starts from them. It must serve every acknowledged write,
   take new ones, and log no error. Each reported backup must be sound (verdict.py).

In the end, the first run is checked again as if its disk had ignored most flushes. That must fail.

Needs Debian on x86-64 with qemu-system-x86, cpio, gcc, e2fsprogs, xfsprogs and btrfs-progs, but neither KVM nor root. The kernel
is downloaded into ~/.cache/meridian/guest ($XDG_CACHE_HOME). The guests reach no network.
Exit codes: 0 if all states are sound, 1 after a fault, 2 for wrong arguments or a missing program.
"""

import argparse
import os
import random
import shutil
import sys
import tempfile
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from disk import Disk
from guest import MKFS, Guest, Unreadable, make_image, make_program_image
from recording import Recording
from states import crash_states
from verdict import faults_of

CHECKS_AT_ONCE = 4
LYING_STATES = 40


def check(program, kind, image, journal, count, chance, work, is_lying=False):
    """Returns the crash states that are wrong, each with its faults."""
    out = work / "out.img"
    with out.open("wb") as file:
        file.truncate(1 << 30)

    wrong = []
    running = deque()

    def finish_oldest():
        name, folder, faults = running.popleft()
        if faults.result():
            wrong.append((name, faults.result()))
        shutil.rmtree(folder)

    with closing(Disk(image, work)) as disk, closing(Guest(work, [disk, out])) as guest, ThreadPoolExecutor(CHECKS_AT_ONCE) as pool:
        for number, (name, allowed) in enumerate(crash_states(journal, disk, count, chance, is_lying)):
            folder = work / f"state{number}"
            try:
                guest.copy_out(kind, out, folder)
            except Unreadable as error:
                # A lying disk also breaks the file system, which says nothing about the check of the node.
                if is_lying:
                    continue
                raise Unreadable(f"{name}: {error}") from error

            running.append((name, folder, pool.submit(faults_of, program, folder, allowed)))
            if len(running) == CHECKS_AT_ONCE:
                finish_oldest()
        while running:
            finish_oldest()
    return wrong


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", type=lambda path: Path(path).resolve())
    parser.add_argument("kinds", nargs="+", choices=list(MKFS))
    parser.add_argument("--states", type=int, default=300, help="crash states of each file system")
    parser.add_argument("--seed", type=int, default=1, help="chooses the states; the recorded run also depends on timing")
    args = parser.parse_args()
    if args.states < 1:
        parser.error("--states must be positive")

    os.environ["PATH"] += ":/usr/sbin:/sbin"
    needed = [args.program, "qemu-system-x86_64", "cpio", "gcc", "apt-get", "mke2fs", *(MKFS[kind][0] for kind in args.kinds)]
    if missing := [str(name) for name in needed if not shutil.which(name)]:
        parser.error(f"these programs are missing: {' '.join(missing)}")

    has_failed = False
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        make_program_image(args.program, work)
        for kind in args.kinds:
            chance = random.Random(args.seed)
            image = make_image(kind, work)
            journal = Recording(args.program, kind, image, work, chance).record()
            wrong = check(args.program, kind, image, journal, args.states, chance, work)
            for name, faults in wrong:
                print(name, *faults[:5], sep="\n    ")
            flushes = sum(event[0] == "flush" for event in journal)
            print(f"{kind}: {len(wrong)} of {args.states} crash states are wrong, in a run of {flushes} flushes", flush=True)
            has_failed |= bool(wrong)

            if kind == args.kinds[0]:
                noticed = check(args.program, kind, image, journal, LYING_STATES, chance, work, is_lying=True)
                print(f"{kind} on a disk that ignores flushes: {len(noticed)} of {LYING_STATES} are wrong; some must be", flush=True)
                for name, faults in noticed[:1]:
                    print(f"    for example {name}: {faults[0]}")
                has_failed |= not noticed
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
