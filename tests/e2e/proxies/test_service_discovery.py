"""Service discovery with dig, HAProxy and Prometheus. The data center west runs Tercet, and east runs etcd.

``discovery_acceptance.py`` has the tests that take long or measure time.
"""

from __future__ import annotations

import json
import ssl
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from tercet.net.proxies.dns.command import dns

from tests.support.e2e.discovery_programs import (
    SERVICES,
    Programs,
    get,
    put_all,
    put_services,
    rolling_restart,
)
from tests.support.e2e.etcd_servers import cluster_of
from tests.support.e2e.processes import HOST, Cluster, free_ports, wait_until
from tests.support.net.tls.certificates import Authority

pytestmark = pytest.mark.needs("dig", "haproxy", "prometheus", "etcd37")
#: Flags of ``register`` with which a slow host causes no deregistration.
ROBUST = ("--interval=100ms", "--check-timeout=60s", "--ttl=60")


@pytest.fixture(scope="module")
def west(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("west")) as cluster:
        put_services(cluster)
        yield cluster


@pytest.fixture(scope="module")
def east(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster_of("etcd37", tmp_path_factory.mktemp("east")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def programs(west: Cluster, east: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Programs]:
    with Programs(tmp_path_factory.mktemp("programs")) as running:
        running.start_dns(west, "--datacenter=west", f"--other=east={east.endpoints}", "--failover=east")
        running.start_prometheus()
        running.start_haproxy({name: len(found) + 1 for name, found in SERVICES.items()} | {"web": 4})
        yield running


def test_dig_finds_every_instance_over_udp_and_tcp(programs: Programs) -> None:
    for name, addresses in SERVICES.items():
        for option in ("+noedns", "+bufsize=4096", "+tcp"):  # dig retries a truncated response over TCP
            lines = programs.dig(f"{name}.Service.tercet", "SRV", "+short", option).splitlines()
            targets = {f"{one.replace('.', '-').replace(':', '-')}.addr.tercet." for one in addresses}
            assert sorted(line.split()[-1] for line in lines) == sorted(targets)
        found = programs.dig(f"{name}.service.west.tercet", "+short").split()
        assert sorted(found) == sorted({one.partition(":")[0] for one in addresses})
    assert "status: NOERROR" in programs.dig("s1.service.tercet", "AAAA")
    assert programs.dig("tercet", "SOA", "+short").endswith(" 1\n")
    assert "status: REFUSED" in programs.dig("example.com")
    assert 'tercet_dns_responses_total{rcode="REFUSED"} 1.0' in get(programs.http_port, "/metrics")


def test_haproxy_finds_every_instance(programs: Programs) -> None:
    for name, addresses in SERVICES.items():
        programs.wait_for_haproxy(name, addresses)


@pytest.mark.nightly
def test_haproxy_follows_weights_checks_and_failover(
    programs: Programs, west: Cluster, east: Cluster
) -> None:
    light, heavy = (programs.start_backend(west, "web", f"--weight={n}", *ROBUST) for n in (1, 9))
    remote = programs.start_backend(east, "web", *ROBUST)
    wait_until("east has an instance", lambda: programs.dig("web.service.east.tercet", "+short"))
    programs.wait_for_haproxy("web", [light.address, heavy.address])
    served = Counter(get(programs.haproxy_port, "/web") for _ in range(200))
    assert served.keys() == {light.address, heavy.address}
    assert served[light.address] / 200 == pytest.approx(0.1, abs=0.02)
    light.healthy = heavy.healthy = False
    programs.wait_for_haproxy("web", [remote.address])
    light.healthy = True
    programs.wait_for_haproxy("web", [light.address])


def test_prometheus_finds_every_instance(programs: Programs, east: Cluster) -> None:
    def targets() -> list[dict[str, dict[str, str]]]:
        text = get(programs.prometheus_port, "/api/v1/targets")
        return json.loads(text)["data"]["activeTargets"] if text else []

    labels = [one["discoveredLabels"] for one in wait_until("Prometheus has targets", targets)]
    assert {one["__address__"] for one in labels} >= {one for found in SERVICES.values() for one in found}
    put_all(east, {"services/db/[fd00::1]:5432": '{"tags": ["a", "b"]}', "services/db/10.0.0.1:5432": ""})
    path = "/sd/prometheus?datacenter=east&service=db&tag=b"
    (group,) = wait_until("db is listed", lambda: json.loads(get(programs.http_port, path) or "[]"))
    assert (group["targets"], group["labels"]["__meta_tercet_tags"]) == (["[fd00::1]:5432"], ",a,b,")


@pytest.mark.nightly
def test_rolling_restart_behind_the_haproxy_of_the_tutorial_fails_no_request(tmp_path: Path) -> None:
    assert rolling_restart(tmp_path, "haproxy", restarts=1).keys() == {"0", "1", "2"}


@pytest.mark.nightly
def test_dns_listens_on_every_given_address(west: Cluster, tmp_path: Path) -> None:
    with Programs(tmp_path) as programs:
        first, (second,) = programs.dns_port, free_ports(1)
        programs.start_dns(west, f"--listen=0.0.0.0:{second}", f"--listen=[::]:{second}")
        for programs.dns_port in (first, second):
            for option in ("+notcp", "+tcp"):
                assert programs.dig("s1.service.tercet", "+short", option) == "127.0.1.1\n"


@pytest.mark.needs("etcdctl")
def test_https_check_and_dns_work_with_mutual_tls_and_a_read_only_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    server, root = authority.sign("server", hosts=[HOST]), authority.sign("root")
    flags = [
        "--cert-file", server.cert_file, "--key-file", server.key_file, "--trusted-ca-file", authority.file,
        "--client-cert-auth", "--bcrypt-cost=4",
    ]  # fmt: skip
    context = ssl.create_default_context(cafile=authority.file)
    context.load_cert_chain(root.cert_file, root.key_file)
    tls = ("--cacert", authority.file, "--cert", root.cert_file, "--key", root.key_file)
    monkeypatch.setenv("SSL_CERT_FILE", authority.file)  # a check trusts the system's CAs
    with Cluster(tmp_path / "data", flags=flags, tls=context) as cluster, Programs(tmp_path) as programs:
        for command in (
            "user add root:secret", "user grant-role root root", "user add dns:secret", "role add reader",
            "role grant-permission reader --prefix read services/", "user grant-role dns reader",
            "auth enable",
        ):  # fmt: skip
            cluster.etcdctl(*tls, *command.split())
        backend = programs.start_backend(cluster, "web", *tls, *ROBUST, tls=server)
        programs.start_dns(cluster, *tls, "--user=dns:secret")
        target = wait_until("web is registered", lambda: programs.dig("web.service.tercet", "SRV", "+short"))
        assert target.split()[2] == str(backend.server_port)


def test_invalid_command_lines_name_the_problem(west: Cluster) -> None:
    for arguments, message in (
        (["--other", "east"], "NAME=ENDPOINTS"),
        (["--failover", "east"], "define it with --other east="),
        (["--datacenter", "service"], "naming scheme"),
        (["--listen", "8600"], "need HOST:PORT"),
        (["--listen", ""], "need HOST:PORT"),
        (["--listen", west.endpoints], "address already in use"),
        (["--cacert", "/nonexistent"], "/nonexistent"),
    ):
        result = CliRunner().invoke(dns, arguments)
        assert message in result.output and result.exit_code
