"""An authoritative DNS zone (RFC 1035, 2782 and 6891) with Consul's naming scheme.

dnspython parses and validates the queries. The responses are concatenated from fixed-layout records, so that
their size is known record by record and no response cache has to be invalidated.

Invariants, each of which a common client depends on:

- A truncated response still has as many records as fit, each SRV record with its address. HAProxy never
  retries over TCP.
- A name that exists never gets NXDOMAIN, whatever the type. nginx fails if AAAA does while A succeeds.
- Neither does a name above it (RFC 8020). A resolver that minimizes its queries would stop there.
- Every instance with an IP address has its own SRV target. HAProxy merges instances that share one.
- SRV targets are not compressed, as RFC 2782 requires.
"""

from __future__ import annotations

import random
import re
import struct
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from ipaddress import IPv4Address
from typing import Final, NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
from dns.rcode import Rcode
from dns.rdataclass import RdataClass
from dns.rdatatype import RdataType
from dns.rdtypes.ANY.SOA import SOA

from .catalog import DataCenters, Unavailable
from .instance import Instance

QUERY_BYTES_MAX: Final = 1024
UDP_BYTES_MAX: Final = 8192
TCP_BYTES_MAX: Final = 65535
#: HAProxy divides SRV weights by this, so smaller ones would all be equal.
WEIGHT_SCALE: Final = 256
NEGATIVE_TTL: Final = 1
#: Labels of the naming scheme, which cannot name a data center.
KEYWORDS: Final = ("service", "addr")

#: The size limit of a UDP response without EDNS (RFC 1035).
_PLAIN_UDP_BYTES_MAX: Final = 512
_HEADER: Final = struct.Struct(">2s5H")  # ID, flags, and the record count of each section
_RECORD: Final = struct.Struct(">HHIH")  # after the owner name: type, class, TTL, data length
_SRV: Final = struct.Struct(">3H")  # before the target: priority, weight, port
_POINTER = 0xC000
_POINTER_MAX = 0x3FFF
_QUESTION_NAME: Final = (_POINTER | _HEADER.size).to_bytes(2)
_QR, _AA, _TC, _RD = map(int, (dns.flags.QR, dns.flags.AA, dns.flags.TC, dns.flags.RD))
_OPCODE: Final = 0x7800
_ADDRESS_TYPES: Final = {4: RdataType.A, 16: RdataType.AAAA}  # by length
_ALIAS_TYPES: Final = (RdataType.A, RdataType.AAAA, RdataType.CNAME, RdataType.ANY)
_AUTHORITATIVE_CODES: Final = (Rcode.NOERROR, Rcode.NXDOMAIN)
_TARGET: Final = re.compile(r"(?:((?:[0-9]{1,3}-){3}[0-9]{1,3})|([0-9a-f]{32}))-[0-9]{1,5}")


class _Query(NamedTuple):
    question: bytes = b""  # the encoded section, in the client's letter case; b"": it is malformed
    labels: tuple[str, ...] = ()  # in lowercase, without the root
    kind: int = 0
    edns_bytes_max: int = 0  # the UDP size that the client accepts; 0: no EDNS
    error: Rcode = Rcode.NOERROR


class _Records(NamedTuple):
    """The encoded records of a response, by section."""

    answers: Sequence[bytes] = ()
    authority: Sequence[bytes] = ()
    additional: Sequence[bytes] = ()
    truncated: bool = False


class _ServiceName(NamedTuple):
    """The instances that a queried name selects."""

    service: str
    tag: str  # "": any
    datacenter: str  # "": the local one, with failover
    is_rfc2782: bool  # the name is like _web._tcp


class _EncodedInstance(NamedTuple):
    srv_record: bytes
    target: bytes  # the name with which ``srv_record`` ends
    address_record: bytes  # without its owner name; b"" if the instance has a host name


@lru_cache(maxsize=4096)
def _parse(without_id: bytes) -> _Query:
    """Parse a query. Clients repeat theirs with new IDs, and parsing costs more than responding."""
    try:
        if dns.opcode.from_flags(int.from_bytes(without_id[:2])) != dns.opcode.QUERY:
            return _Query(error=Rcode.NOTIMP)
        message = dns.message.from_wire(b"\0\0" + without_id)
        (question,) = message.question
    except (dns.exception.DNSException, ValueError):
        return _Query(error=Rcode.FORMERR)
    error = Rcode.NOERROR
    # ``edns`` is the EDNS version, of which only 0 exists, or -1 without EDNS.
    if message.edns > 0:
        error = Rcode.BADVERS
    elif question.rdclass != RdataClass.IN or question.rdtype in (RdataType.AXFR, RdataType.IXFR):
        error = Rcode.REFUSED
    encoded = (question.name.to_wire() or b"") + struct.pack(">HH", question.rdtype, question.rdclass)
    edns_bytes_max = 0
    if message.edns >= 0:
        edns_bytes_max = min(max(message.payload, _PLAIN_UDP_BYTES_MAX), UDP_BYTES_MAX)
    return _Query(encoded, _labels(question.name), question.rdtype, edns_bytes_max, error)


def _labels(name: dns.name.Name) -> tuple[str, ...]:
    return tuple(label.lower().decode(errors="replace") for label in name.labels[:-1])


def _record(owner: bytes, kind: int, ttl: int, data: bytes) -> bytes:
    return owner + _RECORD.pack(kind, RdataClass.IN, ttl, len(data)) + data


@lru_cache(maxsize=16384)
def _encode_instance(instance: Instance, suffix: bytes, ttl: int) -> _EncodedInstance:
    """Encode the records of an instance. ``suffix`` is the encoded name below which the targets are.

    The target's first label is like ``10-0-0-1-8080``, or for IPv6, 32 hex digits and the port. A host name
    is its own target, and has no address record (b"").
    """
    ip = instance.ip
    if ip:
        ip_text = b"%d-%d-%d-%d" % tuple(ip) if len(ip) == 4 else ip.hex().encode()
        label = b"%s-%d" % (ip_text, instance.port)
        target = bytes([len(label)]) + label + suffix
        address = _record(b"", _ADDRESS_TYPES[len(ip)], ttl, ip)
    else:
        target = dns.name.from_text(instance.host).to_digestable()
        address = b""
    data = _SRV.pack(1, instance.weight * WEIGHT_SCALE, instance.port) + target
    return _EncodedInstance(_record(_QUESTION_NAME, RdataType.SRV, ttl, data), target, address)


def _target_address(label: str) -> bytes:
    """Return the IP address in the first label of an SRV target, or b"" if the label is not one."""
    parts = _TARGET.fullmatch(label)
    if parts is None:
        return b""
    ipv4, ipv6 = parts.groups()
    try:
        return IPv4Address(ipv4.replace("-", ".")).packed if ipv4 else bytes.fromhex(ipv6)
    except ValueError:
        return b""


def _room_for_records(query: _Query, *, tcp: bool) -> int:
    """Return the bytes that the response to a query has left after its header, question and OPT record."""
    udp_bytes_max = query.edns_bytes_max or _PLAIN_UDP_BYTES_MAX
    bytes_max = TCP_BYTES_MAX if tcp else udp_bytes_max
    room = bytes_max - _HEADER.size - len(query.question)
    if query.edns_bytes_max:
        room -= len(_opt_record(Rcode.NOERROR))
    return room


def _opt_record(code: Rcode) -> bytes:
    """Return the record that a response with EDNS ends with (RFC 6891)."""
    root_name = b"\0"
    ttl_field = (code >> 4) << 24  # its first byte holds the bits of the code that the header has no room for
    return root_name + _RECORD.pack(RdataType.OPT, UDP_BYTES_MAX, ttl_field, 0)


def _encode_response(
    message_id: bytes, query_flags: int, query: _Query, code: Rcode, records: _Records
) -> bytes:
    """Return a whole response: the header, the query's question, and the records."""
    echoed_flags = query_flags & (_OPCODE | _RD)
    flags = _QR | echoed_flags | (code & 0xF)  # the header has room for the lower 4 bits of the code
    if records.truncated:
        flags |= _TC
    if code in _AUTHORITATIVE_CODES:
        flags |= _AA
    additional = records.additional
    if query.edns_bytes_max:
        additional = [*additional, _opt_record(code)]
    question_count = 1 if query.question else 0
    header = _HEADER.pack(
        message_id, flags, question_count, len(records.answers), len(records.authority), len(additional)
    )
    return b"".join((header, query.question, *records.answers, *records.authority, *additional))


class Zone:
    """Computes the response to each query.

    Args:
        domain: The zone's name, such as ``tercet``.
        ttl: The TTL of address and SRV records in seconds, >= 0.
        rng: Shuffles the addresses, because most clients use only the first one, and selects the records
            of a truncated response.
        name_server: The packed IP addresses of this server, for the target of the NS record.

    Raises:
        ValueError: ``domain`` is not a DNS name, or is the root or too long.
    """

    def __init__(
        self,
        datacenters: DataCenters,
        domain: str,
        ttl: int,
        rng: random.Random,
        name_server: Sequence[bytes],
    ) -> None:
        """Validate the domain, and encode the records that never change: NS, its glue, and SOA."""
        try:
            origin = dns.name.from_text(domain)
            dns.name.from_text(f"{'f' * 32}-65535.addr", origin)  # the longest SRV target must fit
        except dns.exception.DNSException as problem:
            raise ValueError(f"invalid domain {domain!r}: {problem}") from None
        if origin == dns.name.root:
            raise ValueError(f"invalid domain {domain!r}: it needs at least one label, such as tercet")
        self._datacenters = datacenters
        self._ttl = ttl
        self._rng = rng
        self._origin = _labels(origin)
        self._target_suffix = dns.name.from_text("addr", origin).to_digestable()
        self._name_server = name_server
        server = dns.name.from_text("ns.addr", origin)
        mailbox = dns.name.from_text("hostmaster", origin)
        self._ns = _record(_QUESTION_NAME, RdataType.NS, ttl, server.to_digestable())
        self._glue = [_record(server.to_digestable(), _ADDRESS_TYPES[len(ip)], ttl, ip) for ip in name_server]
        # The numbers are the serial, and the refresh, retry and expire times in seconds.
        soa = SOA(RdataClass.IN, RdataType.SOA, server, mailbox, 1, 3600, 600, 86400, NEGATIVE_TTL)  # type: ignore[no-untyped-call]
        self._soa = [_record(origin.to_digestable(), RdataType.SOA, NEGATIVE_TTL, soa.to_digestable())]
        #: The number of responses by response code.
        self.responses: Counter[Rcode] = Counter()

    def respond(self, message: bytes, *, tcp: bool) -> bytes:
        """Return the response to any message, or b"" to drop one that has no header or is a response."""
        message_id = message[:2]
        query_flags = int.from_bytes(message[2:4])
        if len(message) < _HEADER.size or query_flags & _QR:
            return b""
        query = _parse(message[2:]) if len(message) <= QUERY_BYTES_MAX else _Query(error=Rcode.FORMERR)
        room = _room_for_records(query, tcp=tcp)
        code, records = self._answer(query, room)
        self.responses[code] += 1
        is_negative = code in _AUTHORITATIVE_CODES and not records.answers and not records.truncated
        if is_negative and len(self._soa[0]) <= room:
            # The SOA record limits how long resolvers cache a negative response (RFC 2308).
            records = records._replace(authority=self._soa)
        return _encode_response(message_id, query_flags, query, code, records)

    def _answer(self, query: _Query, room: int) -> tuple[Rcode, _Records]:
        """Like ``_resolve``, but return an error code for an invalid query or an unavailable registry."""
        if query.error:
            return query.error, _Records()
        try:
            return self._resolve(query, room)
        except Unavailable:
            return Rcode.SERVFAIL, _Records()

    def _resolve(self, query: _Query, room: int) -> tuple[Rcode, _Records]:
        """Return the response code and at most ``room`` bytes of records. Raises ``Unavailable``.

        These names exist below the domain. The name of a data center may follow each of them.

        - ``[TAG.]SERVICE.service``: the instances of a service. A tag may have several labels.
        - ``_SERVICE._TAG[.service]``: the same, as in RFC 2782. ``_tcp`` selects all tags.
        - ``TARGET.addr``: the target of an SRV record, whose label contains the address.
        - ``ns.addr``: this server.

        A name above one of these gets NOERROR without records.
        """
        depth = len(self._origin)
        is_in_zone = query.labels[-depth:] == self._origin
        if not is_in_zone:
            return Rcode.REFUSED, _Records()
        labels = list(query.labels[:-depth])
        if not labels:
            return Rcode.NOERROR, self._apex_records(query.kind, room)
        if len(labels) > 1 and labels[-1] == "dc" and labels[-2] in self._datacenters.catalogs:
            labels.pop()  # NAME.dc is another spelling of the data center NAME
        datacenter = labels.pop() if labels[-1] in self._datacenters.catalogs else ""
        match labels:
            case [] | ["service" | "addr"]:  # names exist below (RFC 8020)
                return Rcode.NOERROR, _Records()
            case ["dc"] if not datacenter:
                return Rcode.NOERROR, _Records()
            case ["ns", "addr"]:
                return Rcode.NOERROR, self._address_records(self._name_server, query.kind, room)
            case [label, "addr"] if address := _target_address(label):
                return Rcode.NOERROR, self._address_records([address], query.kind, room)
            case [service, tag, "service"] | [service, tag] if service[0] == tag[0] == "_":
                service = service[1:]
                tag = "" if tag == "_tcp" else tag[1:]
            case [tag, "service"] | [tag] if tag[0] == "_":  # the parent of _SERVICE._TAG
                return Rcode.NOERROR, _Records()
            case [*tag_labels, service, "service"]:
                tag = ".".join(tag_labels)
            case _:
                return Rcode.NXDOMAIN, _Records()
        name = _ServiceName(service, tag, datacenter, is_rfc2782=labels[0].startswith("_"))
        return self._resolve_service(name, query, room)

    def _resolve_service(self, name: _ServiceName, query: _Query, room: int) -> tuple[Rcode, _Records]:
        """Return the response code and the records for the instances of a service, like ``_resolve``."""
        service, tag, datacenter, is_rfc2782_name = name
        instances = self._datacenters.lookup(service, tag, datacenter)
        if not instances:
            # With a tag v1.2, the name 2.SERVICE.service is above an existing name.
            if tag and not is_rfc2782_name and self._datacenters.has_tag_below(service, tag, datacenter):
                return Rcode.NOERROR, _Records()
            return Rcode.NXDOMAIN, _Records()
        if query.kind == RdataType.SRV:
            answers_offset = _HEADER.size + len(query.question)
            return Rcode.NOERROR, self._srv_records(instances, answers_offset, room)
        addresses = dict.fromkeys(instance.ip for instance in instances if instance.ip)
        # All instances have host names, so the client must resolve one of those.
        if not addresses and query.kind in _ALIAS_TYPES and not is_rfc2782_name:
            return Rcode.NOERROR, self._cname_record(instances, room)
        return Rcode.NOERROR, self._address_records(addresses, query.kind, room)

    def _cname_record(self, instances: Sequence[Instance], room: int) -> _Records:
        """Return a CNAME record for the host name of a random instance."""
        target = _encode_instance(self._rng.choice(instances), self._target_suffix, self._ttl).target
        # The TTL is 0, because a resolver that has cached the alias would also follow it for SRV queries.
        return _fit([_record(_QUESTION_NAME, RdataType.CNAME, 0, target)], room)

    def _apex_records(self, kind: int, room: int) -> _Records:
        """Return the records of the domain itself: SOA or NS, or both for ANY.

        The NS record comes with as many addresses of this server as fit.
        """
        answers = self._soa if kind in (RdataType.SOA, RdataType.ANY) else []
        if kind not in (RdataType.NS, RdataType.ANY):
            return _fit(answers, room)
        records = _fit([*answers, self._ns], room)
        glue = _fit(self._glue, room - sum(map(len, records.answers)))
        return records._replace(additional=glue.answers)

    def _address_records(self, addresses: Iterable[bytes], kind: int, room: int) -> _Records:
        """Return the A or AAAA records, or both for ANY, in random order."""
        # Records of one type differ only in their data, so the rest is encoded once for each wanted type.
        heads_by_ip_length = {}
        for ip_length, record_type in _ADDRESS_TYPES.items():
            if kind in (record_type, RdataType.ANY):
                fields = _RECORD.pack(record_type, RdataClass.IN, self._ttl, ip_length)
                heads_by_ip_length[ip_length] = _QUESTION_NAME + fields
        records = [heads_by_ip_length[len(ip)] + ip for ip in addresses if len(ip) in heads_by_ip_length]
        return _fit(sorted(records, key=lambda _: self._rng.random()), room)  # faster than ``shuffle``

    def _srv_records(self, instances: Sequence[Instance], offset: int, room: int) -> _Records:
        """Return the SRV records, which start at ``offset`` in the message, and their targets' addresses.

        A truncated response has a random subset, so that clients that accept one share the instances.
        """
        records = self._srv_records_that_fit(instances, offset, room)
        if records.truncated:
            # Every record is larger than this divisor, so the sample has enough instances to fill the room.
            count = min(len(instances), room // (_RECORD.size + _SRV.size))
            records = self._srv_records_that_fit(self._rng.sample(instances, count), offset, room)
            return records._replace(truncated=True)
        return records

    def _srv_records_that_fit(self, instances: Sequence[Instance], offset: int, room: int) -> _Records:
        """Like ``_srv_records``, but take the instances in order for as long as their records fit."""
        answers: list[bytes] = []
        additional: list[bytes] = []
        for instance in instances:
            answer, target, address = _encode_instance(instance, self._target_suffix, self._ttl)
            offset += len(answer)
            target_at = offset - len(target)
            if address:
                # The owner is a compression pointer to the SRV target, if a pointer can reach that far.
                owner = (_POINTER | target_at).to_bytes(2) if target_at <= _POINTER_MAX else target
                address = owner + address
            room -= len(answer) + len(address)
            if room < 0:
                break
            answers.append(answer)
            if address:
                additional.append(address)
        return _Records(answers, (), additional, truncated=room < 0)


def _fit(records: Iterable[bytes], room: int) -> _Records:
    """Return the leading records that fit into ``room`` bytes as the answers."""
    answers = []
    for record in records:
        room -= len(record)
        if room < 0:
            break
        answers.append(record)
    return _Records(answers, truncated=room < 0)
