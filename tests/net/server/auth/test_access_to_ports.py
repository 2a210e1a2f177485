"""Which certificates each port of a member admits, with each option that adds or removes a check.

A rejected caller cannot send any request, so this complements the table of access.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping

import pytest

from tercet.core.rpc_errors import USER_EMPTY
from tercet.net.config.command_line import parse
from tercet.net.tls.context import ClientCredentials, peer_client_tls
from tercet.net.tls.secret import Secret
from tercet.net.tls.settings import ClientTls, TlsSettings
from tercet.net.world import World

from tests.support.e2e.processes import HOST
from tests.support.net.server.auth.callers import Certificates, client_context
from tests.support.net.server.auth.rows import method_of
from tests.support.net.server.auth.server import simulated_member
from tests.support.net.server.auth.transports import CLOSED, Port
from tests.support.simulated_host import run_in_world

_PORTS = {"client": 2379, "peer": 2380, "metrics": 2381}
_URLS = [
    *(f"--listen-{name}-urls=https://{HOST}:{number}" for name, number in _PORTS.items()),
    f"--advertise-client-urls=https://{HOST}:2379",
    f"--initial-advertise-peer-urls=https://{HOST}:2380",
    "--data-dir=/data",
]
#: The requests that each port serves to an admitted caller.
_SERVED = {
    "client": {"POST /v3/kv/put", "GET /version", "GET /health", "GET /debug/vars"},
    "peer": {"GET /version", "GET /members", "GET /report"},
    "metrics": {"GET /health"},
}
_ROOT = "root's certificate"
_READER = "reader's certificate"
_FAR = "root's certificate for another address"


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    certificates = Certificates(tmp_path_factory.mktemp("certificates"))
    certificates.pairs[_FAR] = certificates.authority.sign("root", hosts=["10.9.9.9"], file="far")
    return certificates


async def _admitted(world: World, name: str, contexts: Mapping[str, ssl.SSLContext | None]) -> set[str]:
    """Return the callers that a port admits. It must serve them its requests, and the others nothing."""
    put = method_of("KV/Put")
    admitted = set()
    for caller, context in contexts.items():
        port = Port(world, _PORTS[name], context)
        results = {}
        for request in sorted(set().union(*_SERVED.values())):
            verb, path = request.split()
            results[request] = await port.http(verb, path, b'{"key": "YQ=="}' if verb == "POST" else b"")
            if results[request] == CLOSED:
                break
        is_admitted = list(results.values()) != [CLOSED]
        if is_admitted:
            assert {request for request, result in results.items() if not result.code} == _SERVED[name]
            admitted.add(caller)
        if name == "client":
            result = await port.grpc(put, put.request(key=b"a"))
            assert result.code == (0 if is_admitted else CLOSED.code), caller
        port.close()
    return admitted


@pytest.mark.parametrize(("name", "option", "expected"), [
    ("client", "--client-cert-auth", {_ROOT, _READER, _FAR}),  # the address of a client is never checked
    ("client", "--client-cert-auth=false", {_ROOT, _READER, _FAR}),  # a CA alone requires certificates
    ("client", "--client-cert-allowed-cn=root", {_ROOT, _FAR}),
    ("client", f"--client-cert-allowed-hostname={HOST}", {_ROOT, _READER}),
    ("client", "--tls-max-version=TLS1.2", {_ROOT, _READER, _FAR}),
    ("metrics", "--client-cert-auth", {_ROOT, _READER, _FAR}),
    ("peer", "--peer-client-cert-auth", {_ROOT, _READER}),
    ("peer", "--peer-skip-client-san-verification", {_ROOT, _READER, _FAR}),
    ("peer", "--peer-cert-allowed-cn=root", {_ROOT}),
    ("peer", f"--peer-cert-allowed-hostname={HOST}", {_ROOT, _READER}),
])  # fmt: skip
def test_port_admits_only_valid_certificates(
    name: str, option: str, expected: set[str], certificates: Certificates
) -> None:
    config = parse([*_URLS, *certificates.flags(), *certificates.flags("peer-"), option], {}).config
    contexts = {caller: client_context(pair) for caller, pair in certificates.pairs.items()}

    async def test(world: World) -> set[str]:
        async with simulated_member(world, config, certificates.files):
            return await _admitted(world, name, {**contexts, "plaintext": None})

    assert run_in_world(test) == expected


@pytest.mark.parametrize(("is_enabled", "error"), [("true", ""), ("false", USER_EMPTY.message)])
def test_certificate_names_a_user_only_with_client_cert_auth(
    is_enabled: str, error: str, certificates: Certificates
) -> None:
    flags = [*certificates.flags(), *certificates.flags("peer-"), f"--client-cert-auth={is_enabled}"]
    config = parse([*_URLS, *flags, "--bcrypt-cost=4"], {}).config
    steps = {
        "Auth/UserAdd": {"name": "root", "password": "root"},
        "Auth/UserGrantRole": {"user": "root", "role": "root"},
        "Auth/AuthEnable": {},
        "KV/Put": {"key": b"a"},
    }

    async def test(world: World) -> list[str]:
        async with simulated_member(world, config, certificates.files):
            port = Port(world, _PORTS["client"], client_context(certificates.pairs[_ROOT]))
            errors = []
            for name, fields in steps.items():
                method = method_of(name)
                errors.append((await port.grpc(method, method.request(**fields))).error)
            port.close()
            return errors

    assert run_in_world(test) == ["", "", "", error]


@pytest.mark.parametrize(("name", "expected"), [("client", {"client", "member"}), ("peer", {"member"})])
def test_port_of_a_member_with_a_secret_admits_only_its_holders(name: str, expected: set[str]) -> None:
    right = Secret((b"\x5e" * 32,))
    wrong = Secret((b"\x5f" * 32,))
    urls = [flag for flag in _URLS if "metrics" not in flag]
    config = parse(urls, {"TERCET_SECRET": right.keys[0].hex()}).config

    def as_member(secret: Secret) -> ClientTls:
        return peer_client_tls(secret.member_tls(TlsSettings(), TlsSettings(), [HOST])[1])

    settings = {
        "client": right.client_tls(),
        "member": as_member(right),
        "client with a wrong secret": wrong.client_tls(),
        "member with a wrong secret": as_member(wrong),
    }
    anonymous = {"no certificate": client_context(None), "plaintext": None}

    async def test(world: World) -> set[str]:
        contexts = {caller: ClientCredentials(world, tls).context() for caller, tls in settings.items()}
        for context in contexts.values():  # only the member may reject
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        async with simulated_member(world, config, {}):
            return await _admitted(world, name, {**contexts, **anonymous})

    assert run_in_world(test) == expected
