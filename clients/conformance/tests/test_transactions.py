"""Transactions over three partitions."""

from runner.program import put, results, step


def interfere(*steps):
    """Writes outside the transaction, in its first run."""
    return step("interfere", steps=steps, atomic=True)


def test_a_transaction_reads_its_own_writes(program):
    program("batch", steps=[put("a1", "old"), put("a2", "old")])
    steps = [put("a3", "1"), put("a3", "2"), step("delete", "a1"), put("x", "3"), step("get", "a3"), step("get", "a1")]
    [seen] = program("transaction", steps=[*steps, step("scan", prefix="a")])
    assert seen == ["2", None, [["a2", "old"], ["a3", "2"]]]
    assert program("scan", prefix="") == [["a2", "old"], ["a3", "2"], ["x", "3"]]


def test_absent_rows_and_ranges_are_checked(program):
    assert program("transaction", steps=[step("get", "a"), interfere(put("a", "1")), put("x")]) == [[None], ["1"]]
    runs = program("transaction", steps=[step("scan", prefix="n"), interfere(put("n1", "1")), put("x")])
    assert runs == [[[]], [[["n1", "1"]]]]


def test_the_code_never_sees_two_moments(program):
    program("batch", steps=[put("a", "old"), put("x", "old")], atomic=True)
    runs = program(
        "transaction", steps=[step("get", "a"), interfere(put("a", "new"), put("x", "new")), step("get", "x")]
    )
    assert all(len(set(seen)) == 1 for seen in runs) and len(runs[-1]) == 2, runs


def test_all_languages_append_to_the_same_rows(programs):
    elements = {f"{one.language}{n}": one for one in programs for n in range(6)}
    steps = {element: [step("append", key, value=element) for key in "ax"] for element in elements}
    results(one.send("transaction", steps=steps[element]) for element, one in elements.items())
    first, second = programs[0]("getMany", keys=["a", "x"])
    assert first == second and sorted(first.split()) == sorted(elements)
