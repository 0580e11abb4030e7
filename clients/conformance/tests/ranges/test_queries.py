"""Bounds, offsets and delimiters return the rows that a sorted list would."""

import itertools

import pytest

from runner.fixtures import connect, each
from runner.program import put, results, step

KEYS = ["a", "p/", "p/a/1", "p/a/2", "p/b", "p/b\0", "p/c/1", "p/c/2", "p/c/3/x", "p/d/1", "p/\xff", "p0", "\xff\xff"]
#: One folder lies in two partitions, and one partition is empty.
LAYOUTS = {"ordered": ["--split-at", "p/b,p/c/2,p/e,p/f"], "hashed": ["--layout", "hashed", "--partitions", "3"]}
HOLDS = {"prefix": str.startswith, "from": str.__ge__, "after": str.__gt__, "to": str.__lt__, "through": str.__le__}


def expected(query):
    """The value of each row is its key."""
    keys = [key for key in KEYS if all(holds(key, query[name]) for name, holds in HOLDS.items() if name in query)]
    groups = {}
    for key in sorted(keys, reverse=query.get("reverse", False)):
        name, delimiter, _ = key.removeprefix(query["prefix"]).partition(query.get("delimiter") or "in no key")
        groups.setdefault(query["prefix"] + name + delimiter, key)
    rows = [[group, ""] if query.get("keysOnly") else [key, key] for group, key in groups.items()]
    return rows[query.get("offset", 0) :][: query.get("limit")]


def combinations(*choices):
    return [{name: one[name] for one in chosen for name in one} for chosen in itertools.product(*choices)]


def optional(names, values):
    return [{}, *({name: value} for name in names for value in values)]


def check_scans(program, queries):
    for query, rows in zip(queries, results(program.send("scan", **query) for query in queries), strict=True):
        assert rows == expected(query), (program.language, query)


def fill(program):
    program("batch", steps=[put(key, key) for key in KEYS], atomic=True)


ORDERS = optional(["reverse"], [True])
PREFIXES = [{"prefix": ""}, {"prefix": "p/"}]


@pytest.fixture(params=LAYOUTS)
def filled(request, single, running):
    programs = connect(running, single.addresses, single.keyspace(*LAYOUTS[request.param]))
    fill(programs[0])
    return programs


def test_bounds_narrow_a_prefix(filled):
    lower = optional(["from", "after"], ["a", "p/", "p/b"])
    upper = optional(["to", "through"], ["p/b", "p/c/2", "p0"])
    ranges = combinations(PREFIXES, lower, upper)
    ranges += combinations([{"prefix": "p/"}, {"prefix": "\xff"}], [{"from": "q"}, {"after": "p0"}, {"through": "a"}])

    def test(program):
        check_scans(program, combinations(ranges, [{}, {"reverse": True, "limit": 3}]))
        counts = results(program.send("count", **query) for query in ranges)
        assert counts == [len(expected(query)) for query in ranges], program.language

    each(filled, test)


def test_offsets_and_delimiters(filled):
    ranges = combinations(PREFIXES, optional(["after"], ["p/a/1"]), ORDERS, optional(["limit"], [2]))
    offsets = [{"offset": rows} for rows in (0, 1, 6, len(KEYS))]
    groups = combinations([{"delimiter": text} for text in ("/", "c/", "")], optional(["keysOnly"], [True]))
    each(filled, lambda program: check_scans(program, combinations(ranges, offsets + groups)))


def test_each_language_continues_after_an_offset_and_after_a_folder(filled):
    turns = itertools.cycle(filled)
    for query in combinations([{"prefix": "p/", "after": "p/"}], ORDERS, [{"offset": 2}, {"delimiter": "/"}]):
        page = {"token": ""}
        for row in expected(query):
            page = next(turns)("page", **query, size=1, token=page["token"])
            assert page["rows"] == [row], query
        assert not page["token"] or not next(turns)("page", **query, size=1, token=page["token"])["rows"]


def test_each_level_has_positions_and_folders(filled):
    moment = filled[0]("snapshot")
    levels = [{"level": "lease"}, {"level": "eventual"}, {"level": "bounded", "stalenessMs": 60_000}]
    queries = combinations([{"prefix": "p/"}], [{"offset": 3}, {"delimiter": "/"}])
    each(filled, lambda program: check_scans(program, combinations(queries, levels)))
    filled[0]("deleteRange", prefix="p/a")
    each(filled, lambda program: check_scans(program, combinations(queries, [{"at": moment}])))


def test_contradictions_are_refused(filled):
    for program in filled:
        assert program.fails("scan", prefix="p/", offset=1, delimiter="/").kind == "INVALID_FIELD"
        assert program.fails("scan", prefix="p/", after="p/a/2", to="p/a/1", limit=1).kind == "RANGE_INVERTED"
        assert program.fails("count", prefix="p/", after="p/a/2", to="p/a/1").kind == "RANGE_INVERTED"


def test_bounds_hold_in_mirrors_transactions_and_deletes(single, thin):
    # Of two bounds at one end, the tighter one counts.
    query = {"prefix": "p/", "from": "p/a/1", "after": "p/a/1", "through": "p/c/1", "to": "p/d"}
    inside = expected(query)
    for program in connect(thin, single.addresses, single.keyspace(*LAYOUTS["ordered"])):
        fill(program)
        program("mirror", name="m", **query)
        assert program("mirrored", name="m") == inside
        steps = [*(put(key, "new") for key in KEYS), step("scan", **query)]
        assert program("transaction", steps=steps)[-1] == [[[key, "new"] for key, _ in inside]]
        assert program("deleteRange", prefix="p/", after="q") == 0
        assert program("deleteRange", **query) == len(inside)
        assert program("count", **query) == 0
