"""A strong read of many rows shows one moment, wherever the partitions end."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest

from runner.cluster import Cluster, eventually, meridian
from runner.fixtures import connect, each
from runner.program import put, step
from runner.routes import wait_until_named

KEYS = [f"row/{letter}" for letter in "abcxyz"]
LAYOUTS = {"ordered": ["--split-at", "row/m"], "hashed": ["--layout", "hashed", "--partitions", "4"]}
ROUNDS = 20
WRITES_MAX = 100_000
METRIC = "meridian_read_moments_total"


def move(number):
    """Gives all rows a new value, and moves one more row between the partitions."""
    old, new = ["row/0", "row/~"][:: 1 if number % 2 else -1]
    return [*(put(key, str(number)) for key in KEYS), put(new, str(number)), step("delete", old)]


@contextmanager
def moving(writer):
    is_done = Event()

    def write():
        for number in itertools.takewhile(lambda _: not is_done.is_set(), range(1, WRITES_MAX)):
            writer("batch", steps=move(number), atomic=True)

    writer("batch", steps=move(0), atomic=True)
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            is_done.set()
        writing.result()


def check_reads(program, **options):
    pages = [
        program("scan", prefix="row/", **options),
        program("scan", prefix="row/", limit=100, reverse=True, **options),
        program("page", prefix="row/", size=100, token="", **options)["rows"],
    ]
    for rows in pages:
        assert len(rows) == len(KEYS) + 1 and len({value for _, value in rows}) == 1, (program.language, rows)
    assert len(program("scan", prefix="row/", offset=5, **options)) == 2, program.language
    assert program("count", prefix="row/", **options) == len(KEYS) + 1, program.language
    assert len(set(program("getMany", keys=KEYS, **options))) == 1, program.language


@pytest.mark.parametrize("layout", LAYOUTS)
def test_no_read_sees_half_of_a_batch(layout, cluster, running):
    programs = connect(running, cluster.addresses, cluster.keyspace(*LAYOUTS[layout]))

    def test(program):
        for options in itertools.islice(itertools.cycle([{}, {"level": "lease"}, {"snapshot": True}]), ROUNDS):
            check_reads(program, **options)

    with moving(programs[0]):
        each(programs, test)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_read_that_needs_several_answers_is_one_moment(layout, single, running):
    keyspace = single.keyspace(*LAYOUTS[layout])
    between = [(f"row/m{number:04}", "-") for number in range(2500)]
    single.load(keyspace, between)
    programs = connect(running, single.addresses, keyspace)

    def test(program):
        for options in {}, {"level": "lease", "reverse": True}, {"snapshot": True}:
            rows = program("scan", prefix="row/", **options)
            assert len(rows) == len(between) + len(KEYS) + 1, program.language
            assert len({value for _, value in rows} - {"-"}) == 1, program.language
            values = program("getMany", keys=[*KEYS[:3], *(key for key, _ in between), *KEYS[3:]])
            assert len(set(values) - {"-"}) == 1, program.language
        assert program.fails("getMany", keys=[key for key, _ in between], snapshot=True).kind == "BATCH_TOO_LARGE"

    with moving(programs[0]):
        each(programs, test)


def test_a_page_or_a_get_of_large_rows_is_one_moment(single, running):
    keyspace = single.keyspace(*LAYOUTS["ordered"])
    between = [(f"row/m{number}", "-" * 600_000) for number in range(8)]
    single.load(keyspace, between)
    programs = connect(running, single.addresses, keyspace)

    def test(program):
        values = program("getMany", keys=[*KEYS[:3], *(key for key, _ in between), *KEYS[3:]])
        assert len(set(values)) == 2, program.language
        # A page of Rust and Python is always one answer.
        if not program.has_router:
            rows = program("page", prefix="row/", size=100, token="")["rows"]
            assert len({value for _, value in rows if value[0] != "-"}) == 1, program.language

    with moving(programs[0]):
        each(programs, test)


def test_separate_moments_cost_no_verify(single, thin):
    keyspace = single.keyspace(*LAYOUTS["ordered"])
    single.load(keyspace, [(key, "1") for key in KEYS])
    for program in connect(thin, single.addresses, keyspace):
        wait_until_named(single, program, "row/", step("count", prefix="row/a"))
        for read in step("scan", prefix="row/", limit=9), step("count", prefix="row/"), step("getMany", keys=KEYS):
            before = single.metric(METRIC)
            separate = program(**read, separateMoments=True)
            assert single.metric(METRIC) == before, (program.language, read)
            assert program(**read) == separate
            assert single.metric(METRIC) > before, (program.language, read)


def test_the_right_to_read_a_prefix_is_enough(tmp_path, start, stack):
    meridian("cert", "new", tmp_path / "certs", "localhost")
    with Cluster(tmp_path, nodes=1, tls=tmp_path / "certs/node") as cluster:
        keyspace = cluster.keyspace(*LAYOUTS["ordered"])
        for name, right in ("reader", "--read"), ("writer", "--write"):
            cluster.run("user", "add", name, right, f"{keyspace}/row/", "--save", tmp_path / name)
        [writer] = connect(start(stack)[:1], cluster.addresses, keyspace, tokenFile=str(tmp_path / "writer"))
        readers = connect(start(stack), cluster.addresses, keyspace, tokenFile=str(tmp_path / "reader"))

        def test(program):
            for options in [{}, {"snapshot": True}] * 5:
                check_reads(program, **options)
            assert program("page", prefix="row/", size=1, token="", snapshot=True)["token"]

        with moving(writer):
            each(readers, test)


@pytest.mark.long
def test_empty_partitions_are_merged_although_scans_pass_through_them(tmp_path, running):
    with Cluster(tmp_path, nodes=1, settings=["merge_after_ms=5s"]) as cluster:
        cluster.load("default", [(key, "1") for key in KEYS])
        for key in KEYS[1:]:
            cluster.run("partition", "split", "--keyspace", "default", "--at", key)
        programs = connect(running, cluster.addresses)
        programs[0]("deleteRange", prefix="row/")

        def is_merged():
            for _ in range(10):
                assert each(programs, lambda program: program("scan", prefix="row/")) == [[]] * len(programs)
            return len(cluster.run("partition", "list", "--keyspace", "default")) == 1

        eventually(is_merged, "the partitions are merged")
