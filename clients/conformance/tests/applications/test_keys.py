"""Keys from parts. keys.json has their form, which is promised for ever: never change a vector."""

import json
import math
import random
import struct
from pathlib import Path

import pytest

from runner.fixtures import connect, each
from runner.program import results

VECTORS = json.loads((Path(__file__).parents[2] / "keys.json").read_text("utf-8"))
#: The programs take a text, an integer, a float and a text. These are the first three.
TYPES = {"text": str, "integer": int, "float": float}
PLAIN = ["", 0, 0.0, ""]
PLAIN_FORMS = ["", "a0", "8000000000000000", ""]
PLAIN_KEY = "#a0#8000000000000000##"


def sent(first, integer, number, last):
    return [first, str(integer), str(struct.unpack("Q", struct.pack("d", number))[0]), last]


def replaced(parts, kind, part):
    return [part if at == list(TYPES).index(kind) else old for at, old in enumerate(parts)]


def key_with(kind, form):
    return "#".join(replaced(PLAIN_FORMS, kind, form)) + "#"


def parse(program, keys):
    return results(program.send("parts", key=key.encode(errors="surrogateescape").decode("latin-1")) for key in keys)


def make(program, tuples):
    """Returns the keys, and checks the inverse."""
    keys = results(program.send("key", parts=sent(*parts)) for parts in tuples)
    expected = [sent(first, integer, number + 0.0, last) for first, integer, number, last in tuples]
    assert parse(program, keys) == expected, program.language
    return keys


@pytest.mark.parametrize("kind", TYPES)
def test_the_vectors(kind, running):
    tuples = [replaced(PLAIN, kind, TYPES[kind](value)) for value, _ in VECTORS[kind]]
    wrong = [key_with(kind, form) for form in VECTORS["wrong"][kind]]
    for program in running:
        assert make(program, tuples) == [key_with(kind, form) for _, form in VECTORS[kind]], program.language
        assert parse(program, wrong) == [None] * len(wrong), program.language


def test_parts_without_a_form_and_keys_with_other_parts_are_refused(running):
    wrong = ["", PLAIN_KEY[:-1], PLAIN_KEY + "#", PLAIN_KEY + "x", "\udcff" + PLAIN_KEY]
    for program in running:
        assert parse(program, wrong) == [None] * len(wrong), program.language
        tuples = [("", 0, math.nan, "")]
        # The types of the other languages exclude these.
        if program.language in ("python", "typescript", "java"):
            tuples += [("\ud83d", 0, 0.0, ""), ("", 0, 0.0, "a\udc80")]
        if program.language in ("python", "typescript"):
            tuples += [("", 2**63, 0.0, ""), ("", -(2**63) - 1, 0.0, "")]
        assert not any(program("key", parts=sent(*parts)) for parts in tuples), program.language


def test_random_keys_sort_as_their_parts_and_agree_in_all_languages(running):
    chance = random.Random(1)

    def text():
        return "".join(chance.choices('\0\n "#$%&+-./09Aaä\uffff\U0001f480', k=chance.randrange(4)))

    def draw():
        integer = chance.randrange(-(2**63), 2**63) >> chance.randrange(64)
        return text(), integer, math.ldexp(chance.uniform(-1, 1), chance.randrange(-1080, 1024)), text()

    # A tuple shares its first parts with the one before, so that each part decides some comparisons.
    tuples = [draw()]
    for shared in chance.choices(range(4), k=2000):
        tuples.append(tuples[-1][:shared] + draw()[shared:])
    tuples = sorted(set(tuples))

    first, *others = each(running, lambda program: make(program, tuples))
    assert first == sorted(set(first), key=str.encode)
    assert all(keys == first for keys in others)


def test_half_of_a_character_names_no_other_row(single, running):
    """UTF-8 has no form for a lone surrogate. Encoders write a question mark or U+FFFD in its place."""
    keyspace = single.keyspace()
    single.load(keyspace, [("a?", "1"), ("a\ufffd", "1"), ("a\U0001f480", "1")])
    for program in connect(running, single.addresses, keyspace):
        # In Rust no string has one. In Go a string is bytes.
        if program.language in ("rust", "go"):
            continue
        for name in "key", "prefix":
            assert program("countText", name=name, parts=["a\U0001f480"]) == 1
            for half in "a\ud83d", "a\udc01", "\udcc3\udca4":
                answer = program.send("countText", name=name, parts=[half])
                assert answer.exception(60) or answer.result() is None, (program.language, name, ascii(half))
