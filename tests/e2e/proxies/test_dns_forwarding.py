"""BIND, unbound and dnsmasq forward to ``tercet dns`` with the configurations in the documentation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import pytest

from tests.support.e2e.discovery_programs import SERVICES, Programs, documented, put_all, put_services
from tests.support.e2e.processes import HOST, Cluster, free_ports, wait_until


@pytest.fixture(scope="module")
def dns_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    directory = tmp_path_factory.mktemp("dns")
    with Cluster(directory) as cluster, Programs(directory) as programs:
        put_services(cluster)
        put_all(
            cluster,
            {"services/web/10.0.0.1:80": '{"tags": ["v1.2"]}', "services/db/web.service.tercet:1": ""},
        )
        programs.start_dns(cluster)
        yield programs.dns_port


def start_bind(programs: Programs, config: str, port: int) -> None:
    options = f"""options {{
        directory "{programs.directory}"; pid-file none; session-keyfile none; dnssec-validation auto;
        listen-on port {port} {{ {HOST}; }}; listen-on-v6 {{ none; }}; query-source address {HOST};"""
    path = programs.write("named.conf", "controls {};\n" + config.replace("options {", options))
    programs.start("named", "-g", "-4", "-n", 1, "-c", path)


def start_unbound(programs: Programs, config: str, port: int) -> None:
    options = f"""server:
        directory: "{programs.directory}"
        chroot: ""
        username: ""
        pidfile: ""
        use-syslog: no
        interface: {HOST}@{port}
        outgoing-interface: {HOST}
        do-ip6: no
        trust-anchor: ". DS 1 8 2 {"0" * 64}"
        private-address: 10.0.0.0/8
        qname-minimisation-strict: yes
    """
    programs.start("unbound", "-d", "-c", programs.write("unbound.conf", options + config))


def start_dnsmasq(programs: Programs, config: str, port: int) -> None:
    programs.start(
        "dnsmasq", "--no-daemon", "--no-resolv", "--no-hosts", "--stop-dns-rebind", "--bind-interfaces",
        f"--listen-address={HOST}", f"--port={port}", f"--conf-file={programs.write('dnsmasq.conf', config)}",
    )  # fmt: skip


@pytest.mark.nightly
@pytest.mark.needs("named", "unbound", "dnsmasq")
@pytest.mark.parametrize("resolver", ["BIND", "unbound", "dnsmasq"])
def test_resolver_with_the_documented_configuration_finds_every_instance(
    resolver: str, dns_port: int, tmp_path: Path
) -> None:
    """Each resolver validates DNSSEC or blocks private addresses, as it might in production."""
    config = documented("reference/service-discovery.md", rf"\*\*{resolver}\*\*, in \S+\s+```text\n(.*?)```")
    (port,) = free_ports(1)

    def resolve(name: str, kind: str) -> list[str]:
        """Return the last set of records, or the response code if there is none."""
        with suppress(OSError, dns.exception.Timeout):
            request = dns.message.make_query(f"{name}.tercet", kind, payload=1232)
            response, _ = dns.query.udp_with_fallback(request, HOST, port=port, timeout=1)
            return sorted(map(str, response.answer[-1])) if response.answer else [response.rcode().name]
        return []

    expected = {
        ("web.service", "A"): ["10.0.0.1"],
        ("web.service", "AAAA"): ["NOERROR"],
        ("other.service", "A"): ["NXDOMAIN"],
        ("v1.2.web.service", "A"): ["10.0.0.1"],
        ("db.service", "A"): ["web.service.tercet." if resolver == "dnsmasq" else "10.0.0.1"],
        ("_db._tcp.service", "SRV"): ["1 256 1 web.service.tercet."],
        ("s250.service", "A"): sorted(one.partition(":")[0] for one in SERVICES["s250"]),
        ("_s250._tcp", "SRV"): sorted(f"1 256 8000 127-0-1-{n + 1}-8000.addr.tercet." for n in range(250)),
    }
    with Programs(tmp_path) as programs:
        start = {"BIND": start_bind, "unbound": start_unbound, "dnsmasq": start_dnsmasq}[resolver]
        start(programs, config.replace("8600", str(dns_port)), port)
        for query, records in expected.items():
            assert wait_until(f"{resolver} responds", lambda q=query: resolve(*q)) == records, query
