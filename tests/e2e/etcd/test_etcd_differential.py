"""Differential tests: Tercet and etcd 3.7 get the same generated requests and must respond alike.

Requests are generated from the protobuf descriptors, over a few keys, leases and names so that they interact.
Both servers live for the whole module and see the same sequence, so their revisions stay equal. ``normalize``
removes what depends on the host or the time, and the differences in docs/reference/etcd-differences.md.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from tercet.core.wire.services import METHODS
from tercet.net.server.gateway.gateway import ROUTES

from tests.support.e2e.differential import KEYS, Server, encoded
from tests.support.e2e.etcd_servers import cluster_of
from tests.support.e2e.processes import wait_until

pytestmark = pytest.mark.needs("etcd37")

#: Shrinking is off: it would replay examples at later revisions.
EXAMPLES = settings(max_examples=5, phases=[Phase.generate], database=None)
CALLERS = ("anonymous", "root", "root", "alice", "alice", "invalid token")
LEASES, USERS, ROLES = (1, 2), ("u", "v"), ("r", "s")


@dataclass(frozen=True)
class Recent:
    """A revision relative to the current one."""

    offset: int


REVISIONS = [0, -1, *map(Recent, (-3, -1, 0, 1))]
#: The values of each field that is not a message, an enum or a Boolean.
VALUES: dict[str, Sequence[Any]] = {
    "key": [*KEYS * 6, *encoded(b"", b"\0")],
    "range_end": encoded(b"", b"b", b"d", b"d", b"\0"),
    "value": encoded(b"", b"1", b"2"),
    "lease": [0, *LEASES], "ID": LEASES, "targetID": [0, 7], "memberID": [0, 7], "watch_id": [0, 1, 2],
    "TTL": [600, 600, 2**62], "limit": [-1, 1, 2], "version": [0, 1, 2],
    "name": [*USERS, *ROLES, ""], "user": USERS, "role": [*ROLES, ""], "password": ["p", "", "x" * 73],
    "hashedPassword": [""], "peerURLs": ["nonsense"],
}  # fmt: skip
REQUIRED = ("key", "ID", "TTL", "name", "user", "role")


def fields_of(descriptor: Any, depth: int = 3, **fixed: Sequence[Any]) -> st.SearchStrategy[dict[str, Any]]:
    """Generate a message as JSON values. ``fixed`` gives the values of fields that are always present."""
    required = {name: st.sampled_from(values) for name, values in fixed.items()}
    optional, oneof = {}, []
    for field in descriptor.fields:
        if field.name in fixed or (field.message_type is not None and depth == 0):
            continue
        if field.containing_oneof is not None:
            oneof.append(st.fixed_dictionaries({field.name: values_of(field, depth)}))
        else:
            (required if field.name in REQUIRED else optional)[field.name] = values_of(field, depth)
    plain = st.fixed_dictionaries(required, optional=optional)
    return st.builds(lambda one, other: one | other, plain, st.one_of(oneof)) if oneof else plain


def values_of(field: Any, depth: int) -> st.SearchStrategy[Any]:
    values: st.SearchStrategy[Any]
    if field.message_type is not None:
        values = fields_of(field.message_type, depth - 1)
    elif field.enum_type is not None:
        values = st.sampled_from([value.name for value in field.enum_type.values])
    elif field.type == field.TYPE_BOOL:
        values = st.sampled_from([False, False, True])
    else:
        values = st.sampled_from(REVISIONS if field.name.endswith("revision") else VALUES[field.name])
    return st.lists(values, max_size=2) if field.is_repeated else values


def requests_to(*routes: str, **fixed: Sequence[Any]) -> st.SearchStrategy[tuple[str, dict[str, Any]]]:
    return st.one_of(
        st.tuples(st.just(route), fields_of(METHODS[ROUTES[route]].request.DESCRIPTOR, **fixed))
        for route in routes
    )


WATCH = METHODS[ROUTES["/watch"]].request.DESCRIPTOR.fields_by_name["create_request"].message_type
FAMILIES = {
    "keys": st.one_of(
        requests_to("/kv/range", "/kv/put", "/kv/txn", "/kv/deleterange"),
        requests_to("/kv/put", ignore_value=[False], ignore_lease=[False]),
        requests_to("/kv/compaction", physical=[True]),
        requests_to("/lease/grant"),
        st.tuples(st.just("/watch"), st.fixed_dictionaries({"create_request": fields_of(WATCH)})),
    ),
    "leases": st.one_of(
        requests_to(*(route for route in ROUTES if route.startswith("/lease/"))),
        requests_to("/kv/put", ignore_value=[False], ignore_lease=[False], lease=LEASES),
    ),
    "users": st.one_of(
        requests_to(*(route for route in ROUTES if route.startswith("/auth/") and "able" not in route)),
        requests_to("/auth/role/grant", name=ROLES),
        requests_to("/auth/role/get", role=[*ROLES, "root"]),
    ),
    "maintenance": st.one_of(
        requests_to(*(route for route in ROUTES if route.startswith("/cluster/"))),
        requests_to("/maintenance/status", "/maintenance/transfer-leadership", "/kv/put"),
        requests_to("/maintenance/alarm", action=["GET", "DEACTIVATE"]),
        # After a compaction at revision 0, etcd returns that compaction's cached hash for revision 0.
        st.tuples(st.just("/maintenance/hashkv"), st.sampled_from([{"revision": Recent(n)} for n in (0, 1)])),
        requests_to(
            "/maintenance/downgrade", action=["VALIDATE", "CANCEL"], version=["3.6", "3.5.1", "x", ""]
        ),
    ),
}
VOLATILE = {
    "cluster_id", "member_id", "raft_term", "leader", "raftIndex", "raftTerm", "raftAppliedIndex", "dbSize",
    "dbSizeInUse", "members", "token",
}  # fmt: skip


def normalize(value: Any) -> Any:
    """Return a response without the parts in which the servers may differ."""
    if isinstance(value, list):
        return [normalize(item) for item in value]
    if not isinstance(value, dict):
        return value.replace("\xa0", " ") if isinstance(value, str) else value  # Go varies this space
    result = {name: name in VOLATILE or normalize(item) for name, item in value.items()}
    if "grantedTTL" in result:
        result |= {"TTL": True, "keys": sorted(result.get("keys", []))}
    if "leases" in result:
        result["leases"].sort(key=str)
    if "mod_revision" in result and "value" not in result:
        result.pop("lease", None)  # etcd omits it with keys_only
    return result


class Pair:
    """Both servers."""

    def __init__(self, servers: Sequence[Server]) -> None:
        self.servers = servers

    def compare(self, route: str, body: str, caller: str = "root", *, gateway: bool = False) -> Any:
        """Send a request to both servers, assert that they agree, and return the response."""
        ours, theirs = (
            normalize((server.over_http if gateway else server.over_grpc)(route, body, caller))
            for server in self.servers
        )
        assert ours == theirs, f"{route} {body} as {caller}, {gateway=}"
        return ours

    def call(self, route: str, **fields: Any) -> Any:
        return self.compare(route, json.dumps(fields))

    def render(self, request: dict[str, Any]) -> str:
        """Return a generated request as JSON text."""
        status = cache(partial(self.servers[1].over_grpc, "/maintenance/status", "{}", "root"))
        return json.dumps(request, default=lambda recent: int(status()["header"]["revision"]) + recent.offset)

    def reset(self) -> None:
        """Remove the keys, leases, users and roles of earlier examples, and create a user and a role."""
        self.call("/kv/put", key=KEYS[0])  # at the compacted revision, etcd's HashKV returns a cached hash
        self.call("/kv/deleterange", key="AA==", range_end="AA==")
        for lease, user, role in zip(LEASES, USERS, ROLES, strict=True):
            self.call("/lease/revoke", ID=lease)
            for name in (user, role):
                self.call("/auth/user/delete", name=name)
                self.call("/auth/role/delete", role=name)
        self.call("/auth/user/add", name=USERS[0], password="p")
        self.call("/auth/role/add", name=ROLES[0])

    def enable_auth(self) -> None:
        """Add root, and alice, who may write the first key and read the first two."""
        self.call("/auth/role/add", name="alice")
        self.call("/auth/role/grant", name="alice", perm={"permType": "WRITE", "key": KEYS[0]})
        self.call("/auth/role/grant", name="alice", perm={"key": KEYS[0], "range_end": KEYS[2]})
        for name in ("root", "alice"):
            self.call("/auth/user/add", name=name, password="p")
            self.call("/auth/user/grant", user=name, role=name)
        self.call("/auth/enable")
        for server in self.servers:
            for name in ("root", "alice"):
                login = json.dumps({"name": name, "password": "p"})
                server.tokens[name] = server.over_grpc("/auth/authenticate", login, "anonymous")["token"]


@pytest.fixture(scope="module", params=["auth off", "auth on"])
def pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with ExitStack() as resources:
        servers = []
        for name in ("tercet", "etcd37"):
            cluster = cluster_of(name, tmp_path_factory.mktemp(name))
            member = cluster.members[0]
            member.arguments += ["--bcrypt-cost=4", "--unsafe-no-fsync", "--auth-token-ttl=3600"]
            resources.enter_context(cluster)
            wait_until(
                "the storage version is set", lambda m=member: m.http("/version")["storage"] == "3.7.0"
            )
            servers.append(Server(member, resources))
        both = Pair(servers)
        if request.param == "auth on":
            both.enable_auth()
        yield both


@pytest.mark.nightly
@pytest.mark.parametrize("family", FAMILIES)
@EXAMPLES
@given(data=st.data())
def test_request_sequences_get_the_same_responses(pair: Pair, family: str, data: st.DataObject) -> None:
    steps = st.tuples(FAMILIES[family], st.sampled_from(CALLERS), st.booleans())
    pair.reset()
    for (route, request), caller, gateway in data.draw(st.lists(steps, min_size=15, max_size=15)):
        if (route, request, caller) != ("/auth/user/get", {"name": ""}, "anonymous"):  # see the next test
            pair.compare(route, pair.render(request), caller, gateway=gateway)


def test_anonymous_user_get_without_a_name_fails_as_documented(pair: Pair) -> None:
    ours, theirs = (server.over_grpc("/auth/user/get", "{}", "anonymous") for server in pair.servers)
    assert theirs == {"code": "FAILED_PRECONDITION", "message": "etcdserver: user name not found"}
    if pair.call("/auth/status").get("enabled"):
        assert ours == {"code": "INVALID_ARGUMENT", "message": "etcdserver: user name is empty"}
    else:
        assert ours == theirs


#: Operations that fail for different reasons. Revision 2 is compacted, and the key is missing.
INVALID_OPERATIONS = [
    {"request_range": {"key": KEYS[0], "revision": 2}},
    {"request_range": {"key": KEYS[0], "revision": Recent(9)}},
    {"request_put": {"key": encoded(b"x")[0], "lease": 7}},
    {"request_put": {"key": encoded(b"y")[0], "ignore_value": True}},
    {"request_put": {"key": encoded(b"z")[0], "ignore_value": True, "lease": 7}},
]
#: Operations that may change a key twice: etcd allows a put next to a deletion that has no upper bound.
WRITES = [
    *({"request_put": {"key": key, "value": key, "prev_kv": True}} for key in KEYS),
    *({"request_delete_range": {"key": key, "range_end": "AA==", "prev_kv": True}} for key in KEYS),
]


def transactions_of(operations: Sequence[Any]) -> st.SearchStrategy[list[dict[str, Any]]]:
    """Generate transactions of distinct operations, some of which are nested."""
    items = st.tuples(st.sampled_from(operations), st.sampled_from([False, False, True]))

    def build(chosen: list[tuple[Any, bool]]) -> dict[str, Any]:
        return {"success": [{"request_txn": {"success": [op]}} if nested else op for op, nested in chosen]}

    chosen = st.lists(items, min_size=2, max_size=4, unique_by=lambda item: id(item[0]))
    return st.lists(chosen.map(build), min_size=10, max_size=10)


@EXAMPLES
@given(transactions_of(INVALID_OPERATIONS))
def test_transactions_report_the_same_invalid_operation(
    pair: Pair, transactions: list[dict[str, Any]]
) -> None:
    pair.reset()
    pair.compare("/kv/compaction", pair.render({"revision": Recent(0), "physical": True}))
    for transaction in transactions:
        assert "code" in pair.compare("/kv/txn", pair.render(transaction))


@EXAMPLES
@given(transactions_of(WRITES))
def test_transactions_that_change_a_key_twice_have_the_same_events(
    pair: Pair, transactions: list[dict[str, Any]]
) -> None:
    pair.reset()
    watch = {"key": KEYS[0], "range_end": "AA==", "prev_kv": True, "start_revision": Recent(1)}
    request = pair.render({"create_request": watch})
    for number, transaction in enumerate(transactions):
        pair.call("/kv/put", key=KEYS[number % len(KEYS)])
        pair.call("/kv/txn", **transaction)
    last = int(pair.call("/kv/put", key=KEYS[0])["header"]["revision"])
    ours, theirs = (server.events_until(request, last) for server in pair.servers)
    assert ours == theirs


@pytest.mark.parametrize("key", KEYS)
def test_ranges_that_end_at_their_start_are_authorized_alike(pair: Pair, key: str) -> None:
    empty = {"key": key, "range_end": KEYS[0]}
    put = {"request_put": {"key": KEYS[0]}}
    for route, request in [
        ("/kv/range", empty),
        ("/kv/deleterange", empty),
        ("/kv/txn", {"compare": [empty]}),
        (
            "/kv/txn",
            {"success": [put], "failure": [{"request_txn": {"success": [{"request_range": empty}]}}]},
        ),
        ("/watch", {"create_request": empty}),
        ("/cluster/member/add", {"peerURLs": ["nonsense"]}),
    ]:
        pair.compare(route, json.dumps(request), "alice")


#: JSON values, each of which is valid for some fields and invalid for others.
TOKENS = (
    "null", "true", "0", "-0", "1", "-1", "1e1", "1.0", "1.5", "10e-1", "1e30", "9223372036854775808", '"1"',
    '"1e1"', '" 1"', '"01"', '"true"', '""', '"YQ"', '"YQ=="', '"YQ="', '"Y"', '"-_8="', '"+_8="', '"é"',
    '"YQ==YQ=="', '"DESCEND"', '"descend"', "[]", "[1]", "[null]", "[{}]", "{}", '{"a":[{}]}', "tru", "'a'",
    '[{"key":"YQ","value":"YQ","lease":1}]', "",
)  # fmt: skip


@st.composite
def malformed_reads(draw: st.DrawFn) -> tuple[str, str]:
    """Generate a read-only route and a body whose fields have arbitrary values."""
    route = draw(st.sampled_from(["/kv/range", "/lease/timetolive", "/auth/role/get", "/kv/txn"]))
    fields = METHODS[ROUTES[route]].request.DESCRIPTOR.fields
    names = st.sampled_from(["other", *(name for field in fields for name in (field.name, field.json_name))])
    members = draw(st.lists(st.tuples(names, st.sampled_from(TOKENS)), min_size=1, max_size=2))
    body = draw(st.sampled_from([",", " ,\n "])).join(f'"{name}": {token}' for name, token in members)
    return route, draw(st.sampled_from(["{%s}", "{%s}", "{%s}", " \n{%s} trailing", "{%s", "[{%s}]"])) % body


@EXAMPLES
@given(st.lists(malformed_reads(), min_size=15, max_size=15))
def test_gateway_parses_json_alike(pair: Pair, reads: list[tuple[str, str]]) -> None:
    for route, body in reads:
        pair.compare(route, body, gateway=True)


@pytest.mark.parametrize("verb", ["GET", "POST", "PUT", "DELETE"])
@pytest.mark.parametrize("route", ["/kv/range", "/kv/range/", "/kv/nothing", "/", "/auth/status"])
def test_gateway_routes_alike(pair: Pair, route: str, verb: str) -> None:
    ours, theirs = (normalize(server.over_http(route, "", "root", verb)) for server in pair.servers)
    assert ours == theirs
