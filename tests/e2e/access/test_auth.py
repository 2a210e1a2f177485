"""Authentication end to end: etcdctl, the etcd3 package and client certificate common names."""

from __future__ import annotations

import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.processes import CTL_TIMEOUT_FLAGS, HOST, TIMEOUT, Cluster, environment
from tests.support.net.tls.certificates import Authority
from tests.support.paths import TOOLS

_FLAGS = ("--bcrypt-cost", "4")
_ROOT = ("--user", "root:rpw")
_ALICE = ("--user", "alice:apw")


def set_up_auth(cluster: Cluster) -> None:
    """Create root and alice, who has read-write access to ``app/``, and enable authentication."""
    for command in (
        ("user", "add", "root:rpw"),
        ("user", "add", "alice:apw"),
        ("role", "add", "app"),
        ("role", "grant-permission", "app", "readwrite", "app/", "--prefix"),
        ("user", "grant-role", "alice", "app"),
        ("put", "other", "secret"),
        ("auth", "enable"),
    ):
        cluster.etcdctl(*command)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("auth"), 3, flags=_FLAGS) as running:
        set_up_auth(running)
        yield running


def failure(cluster: Cluster, *command: str) -> str:
    """Run a command that must fail, and return its output."""
    output = cluster.etcdctl(*command, check=False)
    assert "Error" in output
    return output


@pytest.mark.costly
@pytest.mark.needs("etcdctl")
def test_every_member_enforces_permissions_for_etcdctl(cluster: Cluster) -> None:
    for member in cluster.members:
        at = ("--endpoints", member.endpoint)
        assert cluster.etcdctl(*at, *_ALICE, "put", "app/a", member.name) == "OK\n"
        assert cluster.etcdctl(*at, *_ALICE, "get", "app/a") == f"app/a\n{member.name}\n"
        assert "permission denied" in failure(cluster, *at, *_ALICE, "get", "other")
        assert "permission denied" in failure(cluster, *at, *_ALICE, "user", "list")
        assert "user name is empty" in failure(cluster, *at, "get", "app/a")
        assert "invalid user ID or password" in failure(cluster, *at, "--user", "alice:no", "get", "app/a")
        assert cluster.etcdctl(*at, *_ROOT, "get", "other") == "other\nsecret\n"


@pytest.mark.costly
@pytest.mark.needs("etcdctl")
def test_users_and_roles_survive_a_restart(cluster: Cluster) -> None:
    member = cluster.members[1]
    member.stop()
    member.start()
    cluster.wait_healthy([member])
    at = ("--endpoints", member.endpoint)
    assert cluster.etcdctl(*at, *_ROOT, "role", "get", "app").startswith("Role app\nKV Read:\n\t[app/, app0)")
    assert "permission denied" in failure(cluster, *at, *_ALICE, "get", "other")


# This package sends tokens only over TLS.
_PYTHON_CLIENT = """
import sys, etcd3
host, port, authority, certificate, key = sys.argv[1:]
client = etcd3.client(
    host=host, port=int(port), ca_cert=authority, cert_cert=certificate, cert_key=key,
    user="carol", password="cpw",
)
client.put("app/py", "1")
assert client.get("app/py")[0] == b"1"
try:
    client.get("other")
except Exception as error:
    print(error.details() if hasattr(error, "details") else error)
"""


@pytest.mark.needs("etcdctl", TOOLS / "python-etcd3")
def test_common_name_authenticates_only_grpc_and_a_token_overrides_it(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server = authority.sign("server", hosts=[HOST])
    certificates = {name: authority.sign(name) for name in ("root", "alice", "mallory")}
    flags = [
        *_FLAGS, "--cert-file", server.cert_file, "--key-file", server.key_file,
        "--trusted-ca-file", authority.file, "--client-cert-auth",
    ]  # fmt: skip
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(certificates["root"].cert_file, certificates["root"].key_file)
    with Cluster(tmp_path / "data", 1, flags=flags, tls=context) as cluster:
        endpoint = f"https://{cluster.members[0].endpoint}"

        def etcdctl(name: str, *args: str) -> str:
            pair = certificates[name]
            tls_args = ("--cacert", authority.file, "--cert", pair.cert_file, "--key", pair.key_file)
            done = subprocess.run(
                ["etcdctl", *CTL_TIMEOUT_FLAGS, "--endpoints", endpoint, *tls_args, *args],
                capture_output=True, text=True, timeout=TIMEOUT, env=environment() | {"ETCDCTL_API": "3"},
            )  # fmt: skip
            return done.stdout + done.stderr

        for command in (
            ("user", "add", "root", "--no-password"),
            ("user", "add", "alice", "--no-password"),
            ("user", "add", "carol:cpw"),
            ("role", "add", "app"),
            ("role", "grant-permission", "app", "readwrite", "app/", "--prefix"),
            ("user", "grant-role", "alice", "app"),
            ("user", "grant-role", "carol", "app"),
            ("put", "other", "secret"),
            ("auth", "enable"),
        ):
            assert "Error" not in etcdctl("root", *command)
        assert etcdctl("alice", "put", "app/a", "1") == "OK\n"
        assert etcdctl("alice", "get", "app/a") == "app/a\n1\n"
        assert "permission denied" in etcdctl("alice", "get", "other")
        assert "permission denied" in etcdctl("mallory", "get", "app/a")
        assert etcdctl("root", "get", "other") == "other\nsecret\n"
        assert etcdctl("root", "lock", "other-lock", "echo", "held") == "held\n"
        assert "permission denied" in etcdctl("alice", "lock", "other-lock", "echo", "held")
        request = urllib.request.Request(f"{endpoint}/v3/kv/range", data=b'{"key": "b3RoZXI="}')
        with pytest.raises(urllib.error.HTTPError) as caught:
            urllib.request.urlopen(request, timeout=TIMEOUT, context=context)
        with caught.value:
            assert "user name is empty" in caught.value.read().decode()
        python = TOOLS / "python-etcd3" / "bin" / "python"
        tls_args = (authority.file, certificates["mallory"].cert_file, certificates["mallory"].key_file)
        port = str(cluster.members[0].client_port)
        done = subprocess.run(
            [str(python), "-c", _PYTHON_CLIENT, HOST, port, *tls_args],
            capture_output=True, text=True, timeout=TIMEOUT,
        )  # fmt: skip
        assert (done.returncode, "permission denied" in done.stdout) == (0, True), done.stdout + done.stderr
