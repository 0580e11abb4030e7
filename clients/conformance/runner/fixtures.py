"""The options and fixtures of the suite. `clients/test.sh` installs the programs, and sets the options."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from runner.cluster import Cluster
from runner.collector import Collector
from runner.gate import GatedNode
from runner.history import SPLITS
from runner.program import Program, results


def pytest_addoption(parser):
    parser.addoption("--installed", type=Path, help="the folder with the programs of each language")
    parser.addoption("--languages", help="names, separated by commas")
    parser.addoption("--long", action="store_true", help="also run the tests that take long")
    parser.addoption("--pause-max", type=float, help="fail if a call takes more seconds while a node fails")


def pytest_generate_tests(metafunc):
    languages = metafunc.config.getoption("languages").split(",")
    if "language" in metafunc.fixturenames:
        metafunc.parametrize("language", languages)
    if "packaged" in metafunc.fixturenames:
        # The pages and packages of Rust and Python have tests of their own.
        metafunc.parametrize("packaged", [one for one in languages if one not in ("rust", "python")])


def pytest_collection_modifyitems(config, items):
    if not config.getoption("long"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]


@pytest.fixture(scope="session")
def installed(pytestconfig):
    return pytestconfig.getoption("installed")


@pytest.fixture(scope="session")
def start(pytestconfig, installed):
    """Starts one program of each language, which ends with `stack`."""

    def start_all(stack, name="program"):
        languages = pytestconfig.getoption("languages").split(",")
        started = [Program(language, installed / language / name) for language in languages]
        for one in started:
            stack.callback(one.close)
        return started

    return start_all


@pytest.fixture
def stack():
    with ExitStack() as exits:
        yield exits


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    """Nodes behind proxies."""
    with Cluster(tmp_path_factory.mktemp("proxied"), proxied=True) as started:
        yield started


@pytest.fixture(scope="module")
def direct(tmp_path_factory):
    """Nodes to kill and freeze."""
    with Cluster(tmp_path_factory.mktemp("direct")) as started:
        yield started


@pytest.fixture(scope="session")
def collector():
    with closing(Collector()) as started:
        yield started


@pytest.fixture(scope="session")
def single(tmp_path_factory, collector):
    """One node behind a proxy, for tests that need many requests or bytes. It traces what clients ask it to."""
    settings = [f"otlp.endpoint={collector.endpoint}", "otlp.share=0", "history.bytes_max=256MiB"]
    with Cluster(tmp_path_factory.mktemp("single"), nodes=1, proxied=True, settings=settings) as started:
        yield started


@pytest.fixture(scope="session")
def running(start):
    with ExitStack() as exits:
        yield start(exits)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """One node behind a gate."""
    with GatedNode(tmp_path_factory.mktemp("gated")) as started:
        yield started


@pytest.fixture(scope="module")
def own(start):
    """Programs that no other module uses, for tests that leave many clients, leases and locks behind."""
    with ExitStack() as exits:
        yield start(exits)


@pytest.fixture
def thin(running):
    """The programs of Go, TypeScript and Java, whose clients leave routing to the nodes."""
    chosen = [one for one in running if not one.has_router]
    if not chosen:
        pytest.skip("only for Go, TypeScript and Java")
    return chosen


def connect(programs, addresses, keyspace="default", **fields):
    results(one.send("connect", addresses=addresses, **fields) for one in programs)
    for one in programs:
        one.keyspace = keyspace
    return programs


def each(programs, test):
    """Runs a test for all programs at the same time."""
    with ThreadPoolExecutor(len(programs)) as threads:
        return list(threads.map(test, programs))


@pytest.fixture
def programs(cluster, running):
    """A new client in each language. They share a new keyspace of three partitions."""
    return connect(running, cluster.addresses, cluster.keyspace("--split-at", SPLITS))


@pytest.fixture
def program(language, cluster, running):
    """A new client, with a new keyspace of three partitions."""
    chosen = [one for one in running if one.language == language]
    return connect(chosen, cluster.addresses, cluster.keyspace("--split-at", SPLITS))[0]
