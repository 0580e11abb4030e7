"""The installed packages: the programs of their pages, and what only one language has."""

import re
import subprocess

from runner.cluster import PATIENCE

#: What the program of each page prints. A bounded read may miss a row that is so new.
PRINTED = """\
orders of anna: order/1 order/2
orders of anna: order/3
five levels: anna anna (anna)? anna anna
cached price: 12
report: 3 orders
"""


def test_the_program_of_the_page_runs(packaged, installed, cluster):
    cluster.run("kv", "del", "--all", "--yes")
    command = [installed / packaged / "page", *cluster.addresses]
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=PATIENCE, check=True).stdout
    assert re.fullmatch(PRINTED, printed), printed


def test_the_native_interface_and_the_test_cluster(packaged, installed):
    subprocess.run([installed / packaged / "native"], timeout=2 * PATIENCE, check=True)
