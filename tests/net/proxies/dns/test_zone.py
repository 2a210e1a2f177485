"""DNS responses, decoded and checked with dnspython."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping
from typing import Any

import dns.flags
import dns.message
import dns.opcode
import pytest
from dns.rcode import Rcode
from hypothesis import given, settings
from hypothesis import strategies as st

from tercet.net.proxies.dns.catalog import Catalog, DataCenters
from tercet.net.proxies.dns.zone import UDP_BYTES_MAX, Zone
from tercet.net.real.world import real_world

WEB = {
    "web/10.0.0.1:80": "",
    "web/10.0.0.1:81": "9",
    "Web/10.0.0.2:80": '{"tags": ["Blue", "v1.2"], "unknown": 1}',
    "web/[fd00::1]:80": "",
    "db/10.0.0.9:5432": '{"tags": ["udp"]}',
    "db/Db.Example.com.:5432": "",
    "mail/mx.example.com:25": "",
}


def catalog_of(name: str, entries: Mapping[str, str] | None, age: float = 0, log: Any = None) -> Catalog:
    """Return a catalog whose registry was read ``age`` seconds ago, or never if ``entries`` is None."""
    world = real_world(name, write_log=log or (lambda line: None))
    catalog = Catalog(world, name, "")
    if entries is not None:
        values = {key.encode(): value.encode() for key, value in entries.items()}
        catalog.replace(values, world.clock.monotonic() - age)
    return catalog


def zone_of(*catalogs: Catalog, domain: str = "tercet") -> Zone:
    by_name = {catalog.name: catalog for catalog in catalogs}
    return Zone(
        DataCenters(by_name, list(by_name)[1:], 600), domain, 1, random.Random(1), [bytes([10, 0, 0, 53])]
    )


def many(count: int) -> Zone:
    return zone_of(catalog_of("dc1", {f"web/10.0.{n // 250}.{n % 250}:80": "" for n in range(count)}))


ZONE = zone_of(catalog_of("dc1", WEB))


def query(
    name: str, kind: str = "A", zone: Zone = ZONE, tcp: bool = False, **options: Any
) -> dns.message.Message:
    request = dns.message.make_query(name, kind, **options)
    response = dns.message.from_wire(zone.respond(request.to_wire(), tcp=tcp), one_rr_per_rrset=True)
    assert request.is_response(response)
    return response


def records_of(*arguments: Any, **options: Any) -> list[str]:
    return sorted(str(rrset[0]) for rrset in query(*arguments, **options).answer)


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        ("web.service", "A", ["10.0.0.1", "10.0.0.2"]),
        ("web.service", "AAAA", ["fd00::1"]),
        ("web.service", "ANY", ["10.0.0.1", "10.0.0.2", "fd00::1"]),
        ("wEb.SERVICE.dc1", "A", ["10.0.0.1", "10.0.0.2"]),
        ("blue.web.service", "A", ["10.0.0.2"]),
        ("v1.2.web.service", "A", ["10.0.0.2"]),
        ("_web._blue.service", "SRV", ["1 256 80 10-0-0-2-80.addr.tercet."]),
        ("_web._blue", "SRV", ["1 256 80 10-0-0-2-80.addr.tercet."]),
        ("_db._udp.service.dc1", "SRV", ["1 256 5432 10-0-0-9-5432.addr.tercet."]),
        ("_db._tcp.dc1", "SRV", ["1 256 5432 10-0-0-9-5432.addr.tercet.", "1 256 5432 db.example.com."]),
        ("db.service.dc1.dc", "A", ["10.0.0.9"]),
        ("mail.service", "SRV", ["1 256 25 mx.example.com."]),
        ("mail.service", "A", ["mx.example.com."]),
        ("ns.addr", "A", ["10.0.0.53"]),
    ],
)
def test_consul_names_resolve(name: str, kind: str, expected: list[str]) -> None:
    assert records_of(f"{name}.tercet", kind) == expected


def test_each_srv_record_has_a_scaled_weight_and_its_own_resolvable_target() -> None:
    response = query("web.service.tercet", "SRV")
    records = [rrset[0] for rrset in response.answer]
    assert [(one.weight, one.port) for one in records] == [(256, 80), (2304, 81), (256, 80), (256, 80)]
    assert [rrset.name for rrset in response.additional] == [one.target for one in records]
    assert len({one.target for one in records}) == 4
    for rrset in response.additional:
        assert records_of(str(rrset.name), rrset.rdtype) == [str(rrset[0])]


@pytest.mark.parametrize(
    ("name", "kind", "code"),
    [
        ("db.service.tercet", "AAAA", Rcode.NOERROR),
        ("db.service.tercet", "TXT", Rcode.NOERROR),
        ("10-0-0-9-5432.addr.tercet", "AAAA", Rcode.NOERROR),
        ("service.tercet", "A", Rcode.NOERROR),
        ("_tcp.service.dc1.tercet", "A", Rcode.NOERROR),
        ("tercet", "A", Rcode.NOERROR),
        ("dc1.tercet", "NS", Rcode.NOERROR),
        ("dc.tercet", "A", Rcode.NOERROR),
        ("_tcp.tercet", "A", Rcode.NOERROR),
        ("2.web.service.tercet", "A", Rcode.NOERROR),
        ("_mail._tcp.tercet", "A", Rcode.NOERROR),
        ("3.web.service.tercet", "A", Rcode.NXDOMAIN),
        ("_web._udp.service.tercet", "SRV", Rcode.NXDOMAIN),
        ("other.service.tercet", "A", Rcode.NXDOMAIN),
        ("green.web.service.tercet", "SRV", Rcode.NXDOMAIN),
        ("web.service.mars.tercet", "A", Rcode.NXDOMAIN),
        ("10-0-0-256-80.addr.tercet", "A", Rcode.NXDOMAIN),
    ],
)
def test_negative_responses_carry_an_soa_with_a_minimum_of_one_second(
    name: str, kind: str, code: Rcode
) -> None:
    response = query(name, kind)
    assert (response.rcode(), response.answer) == (code, [])
    assert [(str(rrset.name), rrset[0].minimum) for rrset in response.authority] == [("tercet.", 1)]


def test_unsupported_queries_get_the_matching_error() -> None:
    for name in ("example.com", "web.service.xtercet", "."):
        assert query(name).rcode() == Rcode.REFUSED
    assert query("tercet", "AXFR", tcp=True).rcode() == Rcode.REFUSED
    assert query("web.service.tercet", rdclass="CH").rcode() == Rcode.REFUSED
    assert query("web.service.tercet", use_edns=1).rcode() == Rcode.BADVERS
    assert query("tercet", flags=dns.opcode.to_flags(dns.opcode.NOTIFY)).rcode() == Rcode.NOTIMP


def test_malformed_queries_get_formerr_and_responses_are_dropped() -> None:
    valid = dns.message.make_query("web.service.tercet", "A").to_wire()
    for message in (valid[:-1], valid + b"x", valid[:4] + bytes(8), valid + bytes(2000)):
        assert ZONE.respond(message, tcp=False) == valid[:2] + b"\x81\x01" + bytes(8)
    assert ZONE.respond(valid[:11], tcp=False) == b""
    assert ZONE.respond(ZONE.respond(valid, tcp=False), tcp=False) == b""


@settings(max_examples=50)
@given(st.dictionaries(st.integers(2, 50), st.integers(0, 255), max_size=4), st.integers(12, 60))
def test_any_damaged_query_gets_a_valid_response_or_none(damage: dict[int, int], length: int) -> None:
    message = bytearray(dns.message.make_query("_web._tcp.service.tercet", "SRV", payload=1232).to_wire())
    for position, byte in damage.items():
        message[position] = byte
    if response := ZONE.respond(bytes(message[:length]), tcp=False):
        assert response[:2] == message[:2]
        dns.message.from_wire(response[:2] + bytes([response[2] & 0x87]) + response[3:])  # any opcode


@pytest.mark.costly
@pytest.mark.parametrize("count", [1, 30, 250, 2000])
@pytest.mark.parametrize("payload", [None, 100, 1232, 65535, "tcp"])
@pytest.mark.parametrize("kind", ["A", "SRV"])
def test_response_is_complete_or_truncated_and_full(count: int, payload: Any, kind: str) -> None:
    tcp = payload == "tcp"
    request = dns.message.make_query("web.service.tercet", kind, payload=None if tcp else payload)
    wire = many(count).respond(request.to_wire(), tcp=tcp)
    limit = 65535 if tcp else min(max(payload or 0, 512), UDP_BYTES_MAX)
    response = dns.message.from_wire(wire, one_rr_per_rrset=True)
    assert len(wire) <= limit
    assert bool(response.flags & dns.flags.TC) == (len(response.answer) < count) and response.answer
    assert len(response.answer) == count or len(wire) > limit - 100
    if kind == "SRV":
        assert [rrset.name for rrset in response.additional] == [one[0].target for one in response.answer]


def test_truncated_responses_rotate_through_all_instances() -> None:
    zone = many(30)
    subsets = [frozenset(records_of("web.service.tercet", "SRV", zone)) for _ in range(40)]
    assert len(set(subsets)) == 40 and len(frozenset().union(*subsets)) == 30


def test_apex_names_its_server_with_an_address() -> None:
    response = query("tercet", "NS")
    assert [str(rrset) for rrset in (*response.answer, *response.additional)] == [
        "tercet. 1 IN NS ns.addr.tercet.",
        "ns.addr.tercet. 1 IN A 10.0.0.53",
    ]


def test_no_name_above_an_existing_one_gets_nxdomain() -> None:
    zone = zone_of(
        catalog_of("dc", {"web/10.1.0.1:80": ""}), catalog_of("east", {"web/a:80": '{"tags": ["a.b.c"]}'})
    )
    for name in (
        "a.b.c.web.service", "a.b.c.web.service.east.dc", "_web._tcp.dc.dc", "_web._tcp.service.dc",
        "10-1-0-1-80.addr.east", "ns.addr",
    ):  # fmt: skip
        labels = [*name.split("."), "tercet"]
        for start in range(len(labels)):
            assert query(".".join(labels[start:]), "A", zone).rcode() == Rcode.NOERROR, labels[start:]


def test_addresses_are_shuffled_and_the_question_keeps_its_case() -> None:
    zone = many(5)
    responses = [query("WEB.service.Tercet", zone=zone) for _ in range(50)]
    assert len({response.answer[0][0] for response in responses}) == 5
    assert str(responses[0].question[0].name) == "WEB.service.Tercet."


def test_domain_may_have_several_labels_but_not_none() -> None:
    zone = zone_of(catalog_of("dc1", WEB), domain="Lab.example.")
    assert records_of("udp.db.service.lab.example", "SRV", zone) == [
        "1 256 5432 10-0-0-9-5432.addr.lab.example."
    ]
    for domain in (".", "a..b", ".".join(["x" * 60] * 4)):
        with pytest.raises(ValueError, match="invalid domain"):
            zone_of(catalog_of("dc1", WEB), domain=domain)


def test_failover_uses_the_first_recent_data_center_with_instances() -> None:
    zone = zone_of(
        catalog_of("west", {"web/10.1.0.1:80": ""}, age=9999),
        catalog_of("lost", {"db/10.2.0.1:80": "", "old/10.2.0.1:80": ""}, age=9999),
        catalog_of("east", {"web/10.3.0.1:80": '{"tags": ["blue"]}', "db/10.3.0.1:80": ""}),
        catalog_of("north", {"db/10.4.0.1:80": ""}),
    )
    assert records_of("web.service.tercet", "A", zone) == ["10.1.0.1"]
    assert records_of("blue.web.service.tercet", "A", zone) == ["10.3.0.1"]
    assert records_of("db.service.tercet", "A", zone) == ["10.3.0.1"]
    assert records_of("db.service.north.tercet", "A", zone) == ["10.4.0.1"]
    assert query("db.service.west.tercet", "A", zone).rcode() == Rcode.NXDOMAIN
    assert query("old.service.tercet", "A", zone).rcode() == Rcode.NXDOMAIN
    assert query("db.service.lost.tercet", "A", zone).rcode() == Rcode.SERVFAIL


def test_registry_that_was_never_read_gives_servfail_instead_of_nxdomain() -> None:
    assert query("web.service.tercet", "A", zone_of(catalog_of("dc1", None))).rcode() == Rcode.SERVFAIL
    zone = zone_of(catalog_of("dc1", WEB), catalog_of("dc2", None))
    assert query("web.service.tercet", "A", zone).rcode() == Rcode.NOERROR
    assert query("other.service.tercet", "A", zone).rcode() == Rcode.SERVFAIL


def test_each_malformed_entry_is_skipped_with_one_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tercet.net.common.warning_limiter.INTERVAL_SECONDS", 0.0)
    names = (
        "web",
        "web/a..b:80",
        "web/a.1:80",
        f"web/{'a' * 64}:80",
        f"web/{'a.' * 127}a:80",
        "web/10.0.0.1",
        "web/10.0.0.1:0",
        "web/10.0.0.256:80",
        "a.b/10.0.0.1:80",
    )
    values = (
        "blue",
        "0",
        "256",
        "1.5",
        "true",
        '{"tags": "a"}',
        '{"weight": -1}',
        " " * 5000 + "1",
        '{"a":' * 800,
    )
    malformed = dict.fromkeys(names, "") | {f"web/10.1.1.{n}:80": value for n, value in enumerate(values)}
    lines: list[str] = []
    catalog = catalog_of("dc1", malformed | {"web/10.0.0.1:80": ""}, log=lines.append)
    assert [one.address for one in catalog.instances("web")] == ["10.0.0.1:80"]
    catalog.replace({name.encode(): b"still malformed" for name in malformed}, 0)
    assert sorted(json.loads(line)["entry"] for line in lines) == sorted(name[:200] for name in malformed)
    assert catalog.services() == []
