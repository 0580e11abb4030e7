"""The test cluster. The conformance suite kills and starts its nodes."""

import os
import signal
import time

import pytest
from meridian_kv.testing import Cluster


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_it_stops_while_a_forked_child_lives() -> None:
    cluster = Cluster(1)
    if (child := os.fork()) == 0:
        time.sleep(120)
        os._exit(0)

    cluster.stop()
    os.kill(child, signal.SIGKILL)
    assert os.WIFSIGNALED(os.waitpid(child, 0)[1]), "stop() has waited for the child"


def test_a_node_that_does_not_exist_is_refused() -> None:
    with Cluster(1) as cluster:
        for node in (-1, 1):
            with pytest.raises(RuntimeError, match="name a node from 0 to 0"):
                cluster.kill(node)
        cluster.start(0)
