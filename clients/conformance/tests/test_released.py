"""The clients for Go, TypeScript and Java still have every name and signature that their last release had.

`tests/released/*/LANGUAGE.txt` is the `interface.txt` that `install.sh` wrote for a release. Never edit a recorded file
to make this test pass.
"""

from pathlib import Path

RELEASED = Path(__file__).parents[3] / "tests/released"
#: Results that have lost a case. A program that handles the case still compiles.
NARROWED = {"Keyspace.writeEach(): Promise<(MeridianError | Written)[]>": "Keyspace.writeEach(): Promise<Written[]>"}


def test_every_name_and_signature_of_a_release_is_there(packaged, installed):
    now = set((installed / packaged / "interface.txt").read_text().splitlines())
    records = sorted(RELEASED.glob(f"*/{packaged}.txt"))
    assert records
    for record in records:
        before = record.read_text().splitlines()
        assert len(before) > 100, "the list is read"
        gone = [line for line in before if NARROWED.get(line, line) not in now]
        assert not gone, "\n".join([f"release {record.parent.name} had:", *gone])
