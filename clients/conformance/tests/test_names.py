"""One name has several addresses. The program gets a hosts file of its own, in a mount namespace."""

import os
import socket
from contextlib import closing

from runner.program import Program
from runner.proxy import Proxy


def test_frozen_nodes_do_not_hide_the_others_of_their_name(packaged, installed, cluster, tmp_path, stack):
    node = stack.enter_context(closing(Proxy(cluster.listens[0], host="127.0.0.5")))
    port = int(node.address.split(":")[1])
    for frozen in "127.0.0.4", "127.0.0.6":
        stack.enter_context(socket.create_server((frozen, port)))
    hosts = tmp_path / "hosts"
    hosts.write_text("".join(f"127.0.0.{last} nodes.test\n" for last in (4, 5, 6)))
    script = 'mount --bind "$0" /etc/hosts && NO_PROXY=nodes.test RESOLV_MULTI=on exec "$1"'
    namespaces = "-m" if os.geteuid() == 0 else "-rm"
    program = Program(packaged, "unshare", namespaces, "sh", "-c", script, hosts, installed / packaged / "program")
    stack.callback(program.close)
    program("connect", addresses=[f"nodes.test:{port}"])
    assert program("put", keyspace=cluster.keyspace(), key="a", value="")["applied"]
