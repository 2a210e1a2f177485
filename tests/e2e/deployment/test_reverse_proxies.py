"""Clients and members with nginx or HAProxy between them."""

from __future__ import annotations

import json
import signal
import ssl
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

import tercet
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.client.rpc.connection import KeepaliveParams
from tercet.net.real.client_world import client_world
from tercet.net.tls.settings import ClientTls

from tests.support.e2e.processes import (
    CTL,
    CTL_TIMEOUT_FLAGS,
    HOST,
    TIMEOUT,
    Cluster,
    Member,
    environment,
    free_ports,
    wait_until,
)
from tests.support.e2e.reverse_proxies import Proxy, Tls, running_proxy
from tests.support.net.tls.certificates import Authority
from tests.support.plugins.tiers import nightly

pytestmark = [pytest.mark.needs("nginx", "haproxy", "curl"), pytest.mark.costly]
HTTP_KINDS = pytest.mark.parametrize("kind", ["nginx", "haproxy"])


@dataclass
class Site:
    """A member, and the settings with which proxies and clients reach it."""

    cluster: Cluster
    tls: Tls | None

    def client(self, *urls: str) -> RpcClient:
        tls = None if self.tls is None else ClientTls(self.tls.ca_file)
        keepalive = KeepaliveParams(wait_for_settings=True)
        return open_client(client_world("test"), urls, request_timeout=TIMEOUT, tls=tls, keepalive=keepalive)

    def connect(self, *urls: str) -> AbstractAsyncContextManager[tercet.Client]:
        return tercet.connect(list(urls), timeout=TIMEOUT, cacert=self.tls and self.tls.ca_file)

    def run(self, *argv: str) -> str:
        """Run curl or tercetctl, which have the same option for the CA, and return the output."""
        cacert = [] if self.tls is None else ["--cacert", self.tls.ca_file]
        done = subprocess.run(
            [*argv, *cacert], capture_output=True, text=True, timeout=TIMEOUT, env=environment()
        )
        assert done.returncode == 0, done.stderr
        return done.stdout


def tls_cluster(directory: Path, size: int = 1) -> tuple[Cluster, Tls]:
    authority = Authority(directory)
    pair = authority.sign("member", hosts=[HOST, "localhost"])
    flags = [f"--cert-file={pair.cert_file}", f"--key-file={pair.key_file}"]
    context = ssl.create_default_context(cafile=authority.file)
    return Cluster(directory / "data", size, flags=flags, tls=context), Tls(authority.file, pair)


@pytest.fixture(scope="module", params=["plaintext", "tls"])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("site")
    cluster, tls = tls_cluster(directory) if request.param == "tls" else (Cluster(directory), None)
    with cluster:
        yield Site(cluster, tls)


@pytest.fixture
def start(kind: str, site: Site, tmp_path: Path) -> Iterator[Callable[..., Proxy]]:
    """Yield a function that starts a proxy, by default in front of the member."""
    with ExitStack() as proxies:

        def start_proxy(port: int = site.cluster.members[0].client_port, **options: int) -> Proxy:
            return proxies.enter_context(running_proxy(kind, tmp_path, port, site.tls, **options))

        yield start_proxy


@pytest.mark.parametrize("kind", ["nginx", "haproxy", nightly("haproxy-tcp")])
async def test_burst_above_the_limits_of_a_connection_succeeds(site: Site, start) -> None:
    """nginx allows 128 streams, and sends GOAWAY after 1,000 requests. HAProxy allows 100 streams."""
    async with site.client(start().url) as client:
        before = await client.put(b"large", bytes(1_400_000))
        async with trio.open_nursery() as nursery:
            for number in range(1100):
                nursery.start_soon(client.put, b"burst/%d" % number, b"")
        found = await client.get(b"large")
        assert len(found.kvs[0].value) == 1_400_000
        assert found.header.revision == before.header.revision + 1100  # none was applied twice


@pytest.mark.parametrize("kind", ["nginx", "haproxy", "haproxy-tcp"])
async def test_read_fails_over_from_a_proxy_whose_member_is_down(site: Site, start) -> None:
    urls = [start(*free_ports(1)).url, start().url]
    async with site.connect(urls[1]) as db:
        await db.put("greeting", "hello")
    async with site.connect(*urls) as db:
        assert await db.get("greeting") == "hello"
    assert "hello" in site.run(*CTL, *CTL_TIMEOUT_FLAGS, "--endpoints", ",".join(urls), "get", "greeting")


@HTTP_KINDS
async def test_write_is_not_repeated_after_the_error_of_a_proxy(site: Site, start) -> None:
    async with site.client(start(*free_ports(1)).url, start().url) as client:
        with pytest.raises(tercet.OutcomeUnknown, match=r"HTTP status 50[23]"):
            await client.put(b"unknown", b"")
        assert not (await client.get(b"unknown")).kvs


@HTTP_KINDS
async def test_write_that_a_proxy_has_given_up_has_an_unknown_outcome(site: Site, start) -> None:
    process = site.cluster.members[0].process
    async with site.client(start(idle_seconds=1).url) as client:
        await client.get(b"late")
        process.send_signal(signal.SIGSTOP)
        try:
            with pytest.raises(tercet.OutcomeUnknown):
                await client.put(b"late", b"")
        finally:
            process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("kind", ["nginx", nightly("haproxy"), "haproxy-tcp"])
async def test_watch_and_lease_outlast_the_idle_timeout(site: Site, start) -> None:
    async with site.client(start(idle_seconds=1).url) as client, site.client(start().url) as writer:
        lease = await writer.lease_grant(600)
        async with client.watch(b"idle") as watch, trio.open_nursery() as nursery:

            async def write_after_the_timeout() -> None:
                while not watch.reconnects:  # noqa: ASYNC110 (no event reports it)
                    await trio.sleep(0.05)
                await writer.put(b"idle", b"later")

            nursery.start_soon(write_after_the_timeout)
            assert (await watch.receive()).events[0].kv.value == b"later"
        assert await client.lease_keep_alive_once(lease.id) == 600


@HTTP_KINDS
async def test_reload_loses_no_write_and_no_event(site: Site, start) -> None:
    proxy = start()
    async with site.client(proxy.url) as client, client.watch(b"reload") as watch:
        first_connection = client.current_connection
        await client.put(b"reload", b"")
        await watch.receive()
        proxy.reload()
        with trio.fail_after(TIMEOUT):
            while client.current_connection is first_connection:
                await trio.sleep(0.01)
                written = await client.put(b"reload", b"")
                assert (await watch.receive()).events[0].kv.mod_revision == written.header.revision
        written = await client.put(b"reload", b"")
        assert (await watch.receive()).events[0].kv.mod_revision == written.header.revision


@pytest.mark.parametrize("kind", ["haproxy", "haproxy-tcp"])
def test_gateway_and_health_check_work_over_http2(site: Site, start) -> None:
    url = start().url
    curl = ["curl", "--silent", "--show-error", "--fail", "--noproxy", "*", "--http2-prior-knowledge"]
    assert "revision" in site.run(*curl, f"{url}/v3/kv/put", "--data", '{"key": "YQ=="}')
    assert json.loads(site.run(*curl, f"{url}/health"))["health"] == "true"


def test_node_that_waits_for_its_peers_responds_to_a_probe_that_offers_http2(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    pair = authority.sign("member", hosts=[HOST])
    client_port, peer_port, unused_port = free_ports(3)
    url = f"https://{HOST}:{client_port}"
    flags = ["--name=n1", f"--data-dir={tmp_path}/n1", f"--listen-client-urls={url}"]
    flags += [f"--cert-file={pair.cert_file}", f"--key-file={pair.key_file}"]
    flags.append(f"--peers=n1={HOST}:{peer_port},n2={HOST}:{unused_port}")
    node = Member("n1", client_port, peer_port, tmp_path, flags)
    node.start()
    try:
        probe = ["curl", "--silent", "--noproxy", "*", "--http2", "--cacert", authority.file, f"{url}/livez"]
        wait_until("the node is alive", lambda: subprocess.run(probe, capture_output=True).stdout == b"ok\n")
    finally:
        node.stop()


def test_member_without_a_quorum_serves_health_checks_over_http2_but_no_data(tmp_path: Path) -> None:
    cluster, tls = tls_cluster(tmp_path, size=2)
    site = Site(cluster, tls)
    member, other = cluster.members
    url = f"https://{member.endpoint}"
    member.start()  # it has yet to apply its own addition
    try:
        wait_until("the member listens", lambda: member.http("/version"))
        curl = ["curl", "--silent", "--noproxy", "*", "--write-out", "HTTP/%{http_version}"]
        assert site.run(*curl, f"{url}/version").endswith("}HTTP/2")
        with running_proxy("haproxy", tmp_path, member.client_port, tls) as proxy:
            assert "etcdserver" in site.run(*curl, f"{proxy.url}/version")
            other.start()
            cluster.wait_healthy()
            assert "OK" in site.run(*CTL, *CTL_TIMEOUT_FLAGS, "--endpoints", url, "put", "a", "b")
            assert "OK" in site.run(*CTL, *CTL_TIMEOUT_FLAGS, "--endpoints", proxy.url, "put", "a", "b")
    finally:
        cluster.kill_all()
