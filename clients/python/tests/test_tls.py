"""Encrypted connections, and users with tokens."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from meridian_kv import InvalidFieldError, MeridianError, PermissionDeniedError, UnauthenticatedError
from meridian_kv.testing import Cluster, find_program


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a node certificate, its key and the certificate of the CA."""
    folder = tmp_path_factory.mktemp("certificates") / "ca"
    subprocess.run([find_program(), "cert", "new", folder, "127.0.0.1"], check=True, stdout=subprocess.DEVNULL)
    return folder / "node"


@pytest.fixture(scope="module")
def encrypted(certificates: Path) -> Iterator[Cluster]:
    with Cluster(1, arguments=["--tls", str(certificates)]) as cluster:
        yield cluster


def test_a_token_opens_what_its_user_may_see(encrypted: Cluster, certificates: Path, tmp_path: Path) -> None:
    add = [find_program(), "user", "add", "shop", "--write", "default", "--tls", str(certificates)]
    added = subprocess.run([*add, "--endpoints", encrypted.addresses[0]], check=True, stdout=subprocess.PIPE, text=True)
    token, token_file = added.stdout.strip(), tmp_path / "shop.token"
    token_file.write_text(added.stdout)
    ca_file = certificates / "ca.crt"

    for client in (encrypted.client(ca_file=ca_file, token=token), encrypted.client(ca_file=ca_file, token_file=token_file)):
        with client:
            assert client.keyspace().put("a", "1").applied
            with pytest.raises(PermissionDeniedError) as refused:
                client.admin.create_keyspace("more")
            assert isinstance(refused.value, PermissionError)
    mark, name, secret, *more = token.split(".")
    wrong = ".".join([mark, name, "0" * len(secret), *more])
    with pytest.raises(UnauthenticatedError):
        encrypted.client(ca_file=ca_file, token=wrong).keyspace().get("a")


def test_a_callback_is_asked_again_only_when_its_token_is_refused(encrypted: Cluster, certificates: Path) -> None:
    def user(*arguments: str) -> str:
        command = [find_program(), "user", *arguments, "--tls", str(certificates), "--endpoints", encrypted.addresses[0]]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout

    tokens = [user("add", "rotating", "--write", "default"), user("token", "rotating"), user("token", "rotating")]
    left = iter(tokens)
    ca_pem = (certificates / "ca.crt").read_text()
    with encrypted.client(ca_pem=ca_pem, token_callback=lambda: next(left)) as client:
        rows = client.keyspace()
        rows.increment("rotations")
        user("revoke", "rotating", "--token", tokens[0].split(".")[1])
        assert rows.increment("rotations").number == 2
        user("revoke", "rotating", "--token", tokens[1].split(".")[1])
        client.lease(60).revoke()
        assert rows.get("rotations") is not None
        user("revoke", "rotating", "--token", tokens[2].split(".")[1])
        with pytest.raises(UnauthenticatedError, match="the token callback has failed: StopIteration"):
            rows.get("rotations")


def test_a_callback_or_a_ca_that_cannot_be_used_is_named(encrypted: Cluster) -> None:
    with pytest.raises(InvalidFieldError, match="the token callback has failed: TypeError"):
        encrypted.client(token_callback=lambda: None).connect()
    with pytest.raises(InvalidFieldError, match="the text of the CA has no certificate"):
        encrypted.client(ca_pem="ca.crt").connect()


def test_an_administrator_has_a_node_certificate(encrypted: Cluster, certificates: Path) -> None:
    with encrypted.client(tls_dir=certificates) as client:
        assert client.admin.create_keyspace("more").created


def test_plain_connections_are_refused(encrypted: Cluster) -> None:
    with pytest.raises(MeridianError, match="encrypted"):
        encrypted.client(connect_deadline=1).connect()
