"""TLS, tokens, permissions and quotas."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from runner.cluster import Cluster, eventually, meridian
from runner.fixtures import connect, each
from runner.program import HOUR_MS, Failure, costly_reads, interfere, put, result, results, step


@pytest.fixture(scope="module")
def encrypted(tmp_path_factory):
    folder = tmp_path_factory.mktemp("encrypted")
    for name in "certs", "other":
        meridian("cert", "new", folder / name, "localhost")
    with Cluster(folder, tls=folder / "certs/node") as cluster:
        yield cluster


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
        eventually(lambda: program.error("get", key="own"), "the token is refused")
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


@pytest.mark.parametrize("field", ["tokenFile", "caFile"])
def test_a_file_is_decoded_or_refused_with_advice(field, encrypted, thin):
    """Of the three languages, only Go has a decoder that finds UTF-16 by its mark."""
    files = {"tokenFile": add_user(encrypted, field.lower()), "caFile": str(encrypted.folder / "certs/node/ca.crt")}
    text = Path(files[field]).read_text()
    saved = encrypted.folder / f"encoded-{field}"
    fields = {**files, field: str(saved), "addresses": encrypted.addresses}
    # Dropping the bytes that are not ASCII would repair the last one.
    contents = {"marked": text.encode("utf-16"), "unmarked": text.encode("utf-16-le")}
    contents["damaged"] = text[:7].encode() + b"\xff" + text[7:].encode()

    for name, content in contents.items():
        saved.write_bytes(content)
        for program in thin:
            if (name, program.language) == ("marked", "go"):
                program("connect", **fields)
                assert program("put", keyspace="default", key="own", value="")["applied"]
                continue
            error = program.fails("connect", **fields)
            assert error.kind == "INVALID_FIELD" and "as UTF-8" in error.message, (name, error)


def test_a_ca_can_come_from_memory(encrypted, running):
    """The token names another CA, so only the text can make the client trust the nodes."""
    token = Path(add_user(encrypted, "embedded"))
    token.write_text(token.read_text().rsplit(".", 1)[0] + "." + "0" * 64)
    right, wrong = ((encrypted.folder / name / "node/ca.crt").read_text() for name in ("certs", "other"))
    programs = connect(running, encrypted.addresses, tokenFile=str(token), caPem=right)
    each(programs, lambda one: one("put", key="own", value=""))
    fields = {"addresses": encrypted.addresses, "tokenFile": add_user(encrypted, "misled"), "timeoutMs": 1000}
    each(running, lambda one: one.fails("connect", caPem=wrong, **fields))


def test_the_certificate_must_have_the_chosen_name(encrypted, running):
    fields = {"addresses": encrypted.addresses, "tokenFile": add_user(encrypted, "named")}
    each(connect(running, tlsName="localhost", **fields), lambda one: one("put", key="own", value=""))
    each(running, lambda one: one.fails("connect", tlsName="other.meridian", timeoutMs=1000, **fields))


def change_token(cluster, user):
    """The steps of docs/operate/security.md."""
    file = cluster.folder / user
    old = file.read_text().split(".")[1]
    cluster.run("user", "token", user, "--save", file, "--overwrite")
    cluster.run("user", "revoke", user, "--token", old)


def test_a_change_of_the_token_ends_nothing(encrypted, running, start, stack):
    """Half of the clients read the file themselves, and half have a callback."""
    ttl = 15
    file = add_user(encrypted, "changing")
    programs = connect(running, encrypted.addresses, tokenFile=file)
    programs = programs + connect(start(stack), encrypted.addresses, tokenFile=file, tokenCallback=True)
    own = {program: f"own/changing/{number}/" for number, program in enumerate(programs)}

    # The clients make no other call, so the renewal of the lease is the first to be refused.
    results(one.send("lease", name="brief", ttlMs=ttl * 1000) for one in programs)
    change_token(encrypted, "changing")
    time.sleep(ttl + 1)

    def check_lease_and_begin(program):
        assert program("leaseValid", name="brief"), program.language
        assert program("put", key=own[program] + "leased", value="", lease="brief")["applied"]
        program("revoke", name="brief")
        program("watch", name="w", prefix=own[program] + "watched")
        program("mirror", name="m", prefix=own[program] + "watched")
        program("lock", name="l", key=own[program] + "lock", ttlMs=HOUR_MS)

    each(programs, check_lease_and_begin)

    def test(program):
        event = program.send("next", name="w")
        number = 0
        is_over = False
        while not is_over:
            is_over = change.done()
            number += 1
            assert program("increment", key=own[program] + "count", delta="1")["number"] == str(number)
            time.sleep(0.02)
        row = [own[program] + "watched", ""]
        program("transaction", steps=[step("require", name="l"), put(*row)])
        assert result(event)["events"] == [row]
        assert program("mirrored", name="m", at=program("get", key=row[0])["version"]) == [row]
        assert program("held", name="l")["held"]
        program("unlock", name="l")

    with ThreadPoolExecutor(1) as thread:
        change = thread.submit(change_token, encrypted, "changing")
        each(programs, test)
        change.result()


def test_a_long_transaction_needs_no_permission_for_a_snapshot(encrypted, running):
    """A snapshot needs the permission to read the whole keyspace."""

    def test(program):
        own = f"own/long/{program.language}/"
        program("batch", steps=[put(own + "a", "old"), put(own + "x", "old")], atomic=True)
        change = interfere(put(own + "a", "new"), put(own + "x", "new"))
        steps = [step("get", own + "a"), *costly_reads(own), change, step("get", own + "x"), put(own + "done")]
        values = [[value for value in seen if value] for seen in program("transaction", steps=steps)]
        assert all(len(set(seen)) == 1 for seen in values) and values[-1] == ["new", "new"], values
        assert program("get", key=own + "done")["value"] == ""

    each(connect(running, encrypted.addresses, tokenFile=add_user(encrypted, "narrow")), test)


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
