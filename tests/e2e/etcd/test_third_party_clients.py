"""Third-party Python and Node.js clients against a three-member cluster.

Each client runs twice: against a cluster without authentication, and as a restricted user against one that
requires certificates and passwords. aetcd has no TLS support, so the second cluster also accepts plain
connections. etcd3gw has no login, so it runs only against the first.
"""

from __future__ import annotations

import base64
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.processes import HOST, Cluster
from tests.support.net.tls.certificates import Authority
from tests.support.paths import SUPPORT, TOOLS

pytestmark = pytest.mark.costly

SCRIPTS = SUPPORT / "e2e"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("clients"), 3) as running:
        yield running


class SecuredCluster:
    """A cluster with TLS and authentication. ``alice`` can access the keys that the test clients use."""

    user = ("alice", "apw")
    prefixes = ("py/", "pw/", "pl/", "/locks/pk", "ay/", "aw/", "al/", "alock", "js/", "jw/", "jl/", "jk")

    def __init__(self, directory: Path) -> None:
        authority = Authority(directory)
        server, client = authority.sign("server", hosts=[HOST]), authority.sign("mallory")
        self.certificates = (authority.file, client.cert_file, client.key_file)
        flags = ["--bcrypt-cost=4", f"--cert-file={server.cert_file}", f"--key-file={server.key_file}",
                 f"--trusted-ca-file={authority.file}", "--client-cert-auth"]  # fmt: skip
        context = ssl.create_default_context(cafile=authority.file)
        context.load_cert_chain(client.cert_file, client.key_file)
        self.cluster = Cluster(directory / "data", 3, flags=flags, tls=context)
        for member in self.cluster.members:
            both = f"https://{member.endpoint},http://{member.endpoint}"
            member.arguments += ["--listen-client-urls", both]

    def set_up_auth(self) -> None:
        """Create the users and enable authentication."""
        self.auth_request("user/add", name="root", password="rpw")
        self.auth_request("user/add", name="alice", password="apw")
        self.auth_request("role/add", name="root")
        self.auth_request("role/add", name="clients")
        self.auth_request("user/grant", user="root", role="root")
        self.auth_request("user/grant", user="alice", role="clients")
        for prefix in self.prefixes:
            start = prefix.encode()
            end = start[:-1] + bytes([start[-1] + 1])
            encoded = [base64.b64encode(key).decode() for key in (start, end)]
            self.auth_request("role/grant", name="clients",
                     perm={"permType": "READWRITE", "key": encoded[0], "range_end": encoded[1]})  # fmt: skip
        self.auth_request("enable")

    def auth_request(self, path: str, **body: object) -> None:
        assert self.cluster.members[0].http(f"/v3/auth/{path}", body) is not None, path


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredCluster]:
    made = SecuredCluster(tmp_path_factory.mktemp("guarded"))
    with made.cluster:
        made.set_up_auth()
        yield made


def run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.needs(TOOLS / "python-etcd3")
def test_python_etcd3_works(cluster: Cluster) -> None:
    python = TOOLS / "python-etcd3" / "bin" / "python"
    out = run(str(python), str(SCRIPTS / "python_etcd3_client.py"), HOST, str(cluster.members[1].client_port))
    assert out.splitlines()[-1] == "ok a released lock is free"


@pytest.mark.needs(TOOLS / "python-etcd3")
def test_python_etcd3_works_with_certificates_and_a_password(guarded: SecuredCluster) -> None:
    python = TOOLS / "python-etcd3" / "bin" / "python"
    port = str(guarded.cluster.members[1].client_port)
    out = run(
        str(python), str(SCRIPTS / "python_etcd3_client.py"), HOST, port, *guarded.user, *guarded.certificates
    )
    lines = out.splitlines()
    assert "ok wrong password" in lines
    assert lines.count("ok permission denied") == 2
    assert lines[-1] == "ok a released lock is free"


@pytest.mark.needs(TOOLS / "patroni")
def test_python_aetcd_works(cluster: Cluster) -> None:
    python = TOOLS / "patroni" / "bin" / "python"
    out = run(str(python), str(SCRIPTS / "python_aetcd_client.py"), HOST, str(cluster.members[2].client_port))
    assert out.splitlines()[-1] == "ok a released lock is free"


@pytest.mark.needs(TOOLS / "patroni")
def test_python_aetcd_works_with_a_password(guarded: SecuredCluster) -> None:
    python = TOOLS / "patroni" / "bin" / "python"
    port = str(guarded.cluster.members[2].client_port)
    lines = run(str(python), str(SCRIPTS / "python_aetcd_client.py"), HOST, port, *guarded.user).splitlines()
    assert "ok wrong password" in lines
    assert lines.count("ok permission denied") == 2
    assert lines[-1] == "ok a released lock is free"


@pytest.mark.needs(TOOLS / "etcd3gw")
def test_openstack_etcd3gw_works(cluster: Cluster) -> None:
    python = TOOLS / "etcd3gw" / "bin" / "python"
    out = run(
        str(python), str(SCRIPTS / "python_etcd3gw_client.py"), HOST, str(cluster.members[0].client_port)
    )
    assert out.splitlines()[-1] == "ok a released lock is free"


@pytest.mark.needs("node", TOOLS / "node" / "node_modules")
def test_node_etcd3_works(cluster: Cluster) -> None:
    module = TOOLS / "node" / "node_modules" / "etcd3"
    out = run("node", str(SCRIPTS / "node_etcd3_client.js"), str(module), cluster.endpoints)
    assert out.splitlines()[-1] == "ok lock"


@pytest.mark.needs("node", TOOLS / "node" / "node_modules")
def test_node_etcd3_works_with_certificates_and_a_password(guarded: SecuredCluster) -> None:
    module = TOOLS / "node" / "node_modules" / "etcd3"
    script, hosts = str(SCRIPTS / "node_etcd3_client.js"), guarded.cluster.endpoints
    lines = run("node", script, str(module), hosts, *guarded.user, *guarded.certificates).splitlines()
    assert sum(line.startswith("ok permission: ") for line in lines) == 1
    assert sum(line.startswith("ok password: ") for line in lines) == 1
    assert lines[-1] == "ok lock"
