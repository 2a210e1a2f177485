"""Service discovery tests that take long or measure time. The tool ``discovery-acceptance`` runs them."""

from __future__ import annotations

import json
import re
import statistics
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.discovery_programs import (
    SERVICES,
    TOOLS,
    Programs,
    get,
    put_all,
    put_services,
    rolling_restart,
)
from tests.support.e2e.etcd_servers import cluster_of, etcd_case
from tests.support.e2e.processes import HOST, Cluster, free_ports, wait_until

pytestmark = pytest.mark.needs("dig", "haproxy", "dnsperf")


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    with Programs(tmp_path) as running:
        yield running


def start_nginx(programs: Programs, services: list[str]) -> int:
    """Start nginx and return its port. ``/NAME`` tries one instance, and ``/peers/NAME`` tries all."""
    (port,) = free_ports(1)
    upstreams = (
        f"upstream {name} {{ zone {name} 1m; server service.tercet service={name} resolve max_fails=0; }}"
        for name in services
    )
    programs.start_nginx(f"""
        resolver {HOST}:{programs.dns_port}; {" ".join(upstreams)}
        server {{
          listen {HOST}:{port};
          location ~ ^/peers/(.*) {{ proxy_pass http://$1/; error_page 502 = @peers; }}
          location @peers {{ return 200 $upstream_addr; }}
          location ~ ^/(.*) {{ proxy_pass http://$1/; proxy_next_upstream off; }}
        }}""")
    return port


def test_nginx_finds_every_instance_and_follows_the_weights(programs: Programs) -> None:
    cluster = programs.enter_context(Cluster(programs.directory))
    put_services(cluster)  # nothing listens on these addresses, so nginx tries each one
    light, heavy = (programs.start_backend(cluster, "web", f"--weight={weight}") for weight in (1, 9))
    programs.start_dns(cluster)
    port = start_nginx(programs, ["web", *SERVICES])
    for name, addresses in SERVICES.items():
        wait_until(
            name, lambda n=name, a=addresses: sorted(get(port, f"/peers/{n}").split(", ")) == sorted(a)
        )
    for backend in (light, heavy):
        wait_until("nginx uses both backends", lambda b=backend: get(port, "/web") == b.address)
    served = Counter(get(port, "/web") for _ in range(1000))
    print(f"\nnginx with weights 1 and 9: {served[light.address]} and {served[heavy.address]} requests")
    assert served[light.address] + served[heavy.address] == 1000
    assert served[light.address] / 1000 == pytest.approx(0.1, abs=0.02)


@pytest.mark.parametrize("server", ["tercet", etcd_case("etcd37")])
def test_failing_instance_leaves_haproxy_within_five_seconds_and_returns(
    programs: Programs, server: str
) -> None:
    cluster = programs.enter_context(cluster_of(server, programs.directory))
    backends = [programs.start_backend(cluster, "web") for _ in range(2)]
    programs.start_dns(cluster)
    programs.start_haproxy({"web": 4})
    programs.wait_for_haproxy("web", [one.address for one in backends])
    for backend, healthy in ((backends[0], False), (backends[1], False), *((one, True) for one in backends)):
        backend.healthy, started = healthy, time.monotonic()
        programs.wait_for_haproxy("web", [one.address for one in backends if one.healthy])
        seconds = time.monotonic() - started
        print(f"\n{server}: the instance {'returned' if healthy else 'left'} after {seconds:.1f} s", end="")
        assert seconds < 5


@pytest.mark.parametrize("proxy", ["haproxy", "nginx"])
def test_no_request_fails_in_ten_rolling_restarts_of_three_backends(tmp_path: Path, proxy: str) -> None:
    served = rolling_restart(tmp_path, proxy, restarts=30)
    print(f"\n{proxy}: {served.total()} requests, of which {served['']} failed", end="")
    assert served.keys() == {"0", "1", "2"}


def test_no_request_fails_while_all_members_are_killed_for_a_minute(programs: Programs) -> None:
    cluster = programs.enter_context(Cluster(programs.directory, 3))
    addresses = [programs.start_backend(cluster, "web").address for _ in range(2)]
    programs.start_dns(cluster)
    programs.start_haproxy({"web": 4})
    programs.wait_for_haproxy("web", addresses)
    ports = {"HAProxy": programs.haproxy_port, "nginx": start_nginx(programs, ["web"])}
    wait_until("nginx has a backend", lambda: get(ports["nginx"], "/web"))

    def send_requests(phase: str, seconds: float) -> float:
        served, end = Counter[tuple[str, str]](), time.monotonic() + seconds
        while time.monotonic() < end:
            served.update((name, get(port, "/web") or "failed") for name, port in ports.items())
            time.sleep(0.05)
        age = float(
            re.findall(r"^tercet_dns_state_age_seconds\S* (.*)", get(programs.http_port, "/metrics"), re.M)[0]
        )
        print(f"\n{phase}: {dict(served)}; the state is {age:.1f} s old", end="")
        assert served.keys() == {(name, address) for name in ports for address in addresses}
        return age

    cluster.kill_all()
    assert send_requests("all members killed", 60) >= 60
    for member in cluster.members:
        member.start()
    wait_until("the state is current", lambda: send_requests("members starting", 5) < 10, seconds=300)
    assert send_requests("old leases expiring", 20) < 10


@pytest.mark.parametrize("server", ["tercet", etcd_case("etcd37")])
def test_benchmark_against_coredns(programs: Programs, server: str) -> None:
    """Alternate between both DNS servers with the same cluster, instances and dnsperf settings."""
    cluster = programs.enter_context(cluster_of(server, programs.directory))
    put_services(cluster)
    hosts = [address.partition(":")[0] for address in SERVICES["s30"]]
    records = (json.dumps({"host": host, "port": 8000}) for host in hosts)
    put_all(cluster, {f"/skydns/tercet/service/s30/i{n}": record for n, record in enumerate(records)})
    programs.start_dns(cluster)
    ports = {"tercet dns": programs.dns_port, "CoreDNS": free_ports(1)[0]}
    plugin = f"etcd {{\n endpoint http://{cluster.endpoints}\n }}"
    config = f"tercet:{ports['CoreDNS']} {{\n bind {HOST}\n {plugin}\n}}\n"
    programs.start(TOOLS / "coredns", "-conf", programs.write("Corefile", config))
    for kind in ("A", "SRV"):
        queries = programs.write("queries", f"s30.service.tercet {kind}\n")
        rates: dict[str, list[float]] = {name: [] for name in ports}
        for name, port in [*ports.items()] * 3:
            dig = f"dig -r @{HOST} -p {port} +short +bufsize=4096 +ignore s30.service.tercet {kind}".split()
            wait_until(name, lambda d=dig: subprocess.run(d, capture_output=True).stdout.count(b"\n") == 30)
            argv = f"dnsperf -s {HOST} -p {port} -e -q 16 -l 1.5".split()
            report = subprocess.check_output([*argv, "-d", queries], text=True)
            assert re.search(r"Response codes: +NOERROR \d+ \(100", report), report
            rates[name].append(round(float(re.findall(r"Queries per second: +(\S+)", report)[0])))
        ratio = statistics.median(rates["tercet dns"]) / statistics.median(rates["CoreDNS"])
        print(f"\n{kind} queries per second on {server}: {rates}; ratio of the medians {ratio:.1f}", end="")
        assert ratio >= 2
