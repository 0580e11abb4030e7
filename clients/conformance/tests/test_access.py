"""TLS, tokens, quotas and port forwards."""

import subprocess

import pytest

from runner.cluster import Cluster, eventually, meridian
from runner.fixtures import connect, each
from runner.program import Failure
from runner.proxy import Proxy


@pytest.fixture(scope="module")
def encrypted(tmp_path_factory):
    folder = tmp_path_factory.mktemp("encrypted")
    for name in "certs", "other":
        meridian("cert", "new", folder / name, "localhost")
    with Cluster(folder, tls=folder / "certs/node") as cluster:
        yield cluster


def failure(program, op, **fields):
    return program.send(op, **fields).exception(60)


def add_user(cluster, name):
    cluster.run("user", "add", name, "--write", "default/own", "--save", cluster.folder / name)
    return str(cluster.folder / name)


def test_a_token_encrypts_connections_until_it_is_revoked(encrypted, start, stack):
    programs = connect(start(stack), encrypted.addresses, tokenFile=add_user(encrypted, "shop"))
    for program in programs:
        program("put", key="own", value="")
        error = program.fails("put", key="other", value="")
        assert (error.kind, error.outcome) == ("PERMISSION_DENIED", "not applied")
        assert program.fails("watch", name="w", prefix="").kind == "PERMISSION_DENIED"
    encrypted.run("user", "revoke", "shop")

    def test(program):
        eventually(lambda: failure(program, "get", key="own"), "the token is refused")
        assert program.fails("get", key="own").kind == "UNAUTHENTICATED"

    each(programs, test)


def test_only_the_right_ca_is_trusted(encrypted, running):
    token, folder = add_user(encrypted, "careful"), encrypted.folder
    # As an editor on Windows saves them.
    for file in folder / "careful", folder / "certs/node/ca.crt":
        (folder / f"saved-{file.name}").write_text(file.read_text(), encoding="utf-8-sig", newline="\r\n")
    saved = {"tokenFile": str(folder / "saved-careful"), "caFile": str(folder / "saved-ca.crt")}
    each(connect(running, encrypted.addresses, **saved), lambda one: one("put", key="own", value=""))
    (folder / "wrong-pin").write_text((folder / "careful").read_text().rsplit(".", 1)[0] + "." + "0" * 64)
    wrong_ca = {"tokenFile": token, "caFile": str(folder / "other/node/ca.crt")}
    for wrong in wrong_ca, {"tokenFile": str(folder / "wrong-pin")}, {}:
        errors = [one.send("connect", addresses=encrypted.addresses, timeoutMs=1000, **wrong) for one in running]
        assert all(isinstance(error.exception(60), Failure) for error in errors), wrong


def test_a_port_forward_to_one_node_is_enough(cluster, running, stack):
    """No client can connect to the addresses that the nodes advertise."""
    forward, keyspace = Proxy(cluster.listens[0]), cluster.keyspace("--layout", "hashed", "--partitions", "6")
    stack.callback(forward.close)
    for proxy in cluster.proxies:
        stack.enter_context(proxy.refusing_clients())
    for program in connect(running, [forward.address], keyspace):
        assert all(program("put", key=f"{program.language}{n}", value="")["applied"] for n in range(12))
        assert program("count", prefix=program.language) == 12


def test_a_rate_limit_says_how_long_to_wait(cluster, programs):
    cluster.run("keyspace", "quota", programs[0].keyspace, "--requests-per-s", "1")

    def is_limited(program):
        writes = [program.send("put", key="a", value="", timeoutMs=500) for _ in range(10)]
        errors = [(error.kind, error.outcome, error.waits) for write in writes if (error := write.exception(60))]
        return ("RATE_LIMITED", "not applied", True) in errors

    each(programs, lambda one: eventually(lambda: is_limited(one), "the limit is reached"))


def test_a_token_file_without_an_end_is_refused(encrypted, running):
    for program in running:
        assert program.fails("connect", addresses=encrypted.addresses, tokenFile="/dev/zero").kind == "INVALID_FIELD"


def test_a_chain_may_have_its_root_before_an_intermediate(tmp_path, running):
    def issue(name, issuer, *extensions):
        command = "openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        command += f" -subj /CN={name} -keyout {name}.key -out {name}.crt"
        command += f" -CA {issuer}.crt -CAkey {issuer}.key" if issuer else ""
        command += "".join(f" -addext {extension}" for extension in extensions)
        subprocess.run(command.split(), cwd=tmp_path, check=True)
        return (tmp_path / f"{name}.crt").read_text()

    authority = ["basicConstraints=critical,CA:TRUE", "keyUsage=keyCertSign"]
    root = issue("ca", None, *authority)
    intermediate = issue("middle", "ca", *authority)
    leaf = issue("tls", "middle", "subjectAltName=DNS:node.meridian", "extendedKeyUsage=serverAuth,clientAuth")
    (tmp_path / "tls.crt").write_text(leaf + root + intermediate)
    with Cluster(tmp_path, nodes=1, tls=tmp_path) as cluster:
        for program in connect(running, cluster.addresses, tokenFile=add_user(cluster, "shop")):
            assert program("put", key="own", value="")["applied"]
