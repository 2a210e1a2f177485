"""The table of access: which callers may use each RPC and HTTP path, with each option that gives more access.

``callers`` defines the callers, and ``server`` runs the rows. A row of an RPC is sent over gRPC and through
the gateway. Each section runs on a new member, in order.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any, NamedTuple

import tercet
from tercet.net.server.http.health import CHECKS
from tercet.net.statemachine.jobs.transfer import JobFormat
from tercet.net.values.codec import encode

from .callers import (
    ANYONE,
    BAD_TOKENS,
    NOBODY,
    READS_PART,
    READS_WHOLE,
    ROOT,
    USERS,
    WRITES_PART,
    WRITES_WHOLE,
)
from .rows import Difference, Fields, Lookup, Row, Step, once, read

SECRET = b"secret"
EDITS_PART = READS_PART & WRITES_PART
EDITS_WHOLE = READS_WHOLE & WRITES_WHOLE

# ---- keys

FIRST = {"key": b"k/a"}  # in the part
MIDDLE = {"key": b"k/b"}  # only in the whole
OUTSIDE = {"key": b"z"}
RANGE = {"key": b"k/a", "range_end": b"k0"}  # its first and last keys are in the part
UNBOUNDED = {"key": b"k/a", "range_end": b"\0"}
EVERYTHING = {"key": b"\0", "range_end": b"\0"}
#: A range that ends before its start has no keys, but needs access to its start.
EMPTY = {"key": b"k/b", "range_end": b"k/a"}

PART_LEASE = 1  # has k/d
WHOLE_LEASE = 2  # has k/a, k/b and k/c
EMPTY_LEASE = 5
_LEASE_OF = {b"k/a": WHOLE_LEASE, b"k/b": WHOLE_LEASE, b"k/c": WHOLE_LEASE, b"k/d": PART_LEASE, b"z": 0}


def _grant(lease: int) -> Step:
    return "Lease/LeaseGrant", {"ID": lease, "TTL": 9000}


_PUTS = [{"request_put": {"key": key, "value": SECRET, "lease": lease}} for key, lease in _LEASE_OF.items()]
RESTORE: list[Step] = [("KV/Txn", {"success": _PUTS})]
#: The data of every section.
DATA = [*map(_grant, (PART_LEASE, WHOLE_LEASE, EMPTY_LEASE)), *RESTORE]
REVISION = read("KV/Range", OUTSIDE, lambda response: response.header.revision)


def _created(key: bytes) -> Lookup:
    return read("KV/Range", {"key": key}, lambda response: response.kvs[0].create_revision)


RANGES = [
    Row("KV/Range", FIRST, READS_PART, SECRET),
    Row("KV/Range", MIDDLE, READS_WHOLE, SECRET),
    Row("KV/Range", OUTSIDE, ROOT, SECRET),
    Row("KV/Range", RANGE, READS_WHOLE, SECRET),
    Row("KV/Range", UNBOUNDED, ROOT, SECRET),
    Row("KV/Range", EVERYTHING, ROOT, SECRET),
    Row("KV/Range", EMPTY, READS_WHOLE),
    Row("KV/Range", RANGE | {"serializable": True}, READS_WHOLE, SECRET),
    Row("KV/Range", RANGE | {"revision": 2}, READS_WHOLE, SECRET),
    Row("KV/Range", RANGE | {"limit": 1}, READS_WHOLE, SECRET),
    Row("KV/Range", RANGE | {"keys_only": True}, READS_WHOLE, b"k/b"),
    Row("KV/Range", RANGE | {"count_only": True}, READS_WHOLE),
]
_PUT_ROWS = [
    Row("KV/Put", FIRST, WRITES_PART),
    Row("KV/Put", MIDDLE, WRITES_WHOLE),
    Row("KV/Put", OUTSIDE, ROOT),
    Row("KV/Put", FIRST | {"prev_kv": True}, EDITS_PART, SECRET),
    Row("KV/Put", MIDDLE | {"prev_kv": True}, EDITS_WHOLE, SECRET),
    # A key on a lease needs write access to all keys of that lease.
    Row("KV/Put", FIRST | {"lease": PART_LEASE}, WRITES_PART),
    Row("KV/Put", FIRST | {"lease": WHOLE_LEASE}, WRITES_WHOLE),
    Row("KV/Put", MIDDLE | {"lease": PART_LEASE}, WRITES_WHOLE),
    Row("KV/Put", FIRST | {"lease": WHOLE_LEASE, "prev_kv": True}, READS_PART & WRITES_WHOLE, SECRET),
    Row("KV/Put", FIRST | {"lease": WHOLE_LEASE, "ignore_value": True}, WRITES_WHOLE),
    Row("KV/Put", FIRST | {"ignore_value": True, "prev_kv": True}, EDITS_PART, SECRET),
    Row("KV/Put", FIRST | {"ignore_lease": True}, WRITES_PART),
    Row("KV/Put", MIDDLE | {"ignore_value": True, "ignore_lease": True}, WRITES_WHOLE),
]
_DELETE_ROWS = [
    Row("KV/DeleteRange", FIRST, WRITES_PART),
    Row("KV/DeleteRange", RANGE, WRITES_WHOLE),
    Row("KV/DeleteRange", UNBOUNDED, ROOT),
    Row("KV/DeleteRange", EMPTY, WRITES_WHOLE),
    Row("KV/DeleteRange", FIRST | {"prev_kv": True}, EDITS_PART, SECRET),
    Row("KV/DeleteRange", RANGE | {"prev_kv": True}, EDITS_WHOLE, SECRET),
    Row("KV/DeleteRange", EVERYTHING | {"prev_kv": True}, ROOT, SECRET),
    Row("KV/DeleteRange", EMPTY | {"prev_kv": True}, EDITS_WHOLE),
]
PUTS = [replace(row, after=RESTORE) for row in _PUT_ROWS]
DELETIONS = [replace(row, after=RESTORE) for row in _DELETE_ROWS]

# ---- transactions

_OPERATIONS = {"KV/Range": "request_range", "KV/Put": "request_put", "KV/DeleteRange": "request_delete_range"}
_GET_FIRST = {"request_range": FIRST}
_GET_RANGE = {"request_range": RANGE}
_PUT_LAST = {"request_put": {"key": b"k/d", "lease": PART_LEASE}}
_PUT_ON_WHOLE_LEASE = {"request_put": FIRST | {"lease": WHOLE_LEASE}}


def _in_transaction(rows: Sequence[Row], *, is_nested: bool = False) -> Iterator[Row]:
    """Yield the rows as operations. A nested one is in the branches that do not run, and so shows nothing."""
    for row in rows:
        operation = {_OPERATIONS[row.name]: row.request}
        if is_nested:
            request = {"failure": [{"request_txn": {"failure": [operation]}}]}
            yield Row("KV/Txn", request, row.allowed)
        else:
            yield replace(row, name="KV/Txn", request={"success": [operation]})


TRANSACTIONS = [
    Row("KV/Txn", {"compare": [FIRST]}, READS_PART),
    Row("KV/Txn", {"compare": [RANGE]}, READS_WHOLE),
    Row("KV/Txn", {"compare": [UNBOUNDED]}, ROOT),
    Row("KV/Txn", {"compare": [EMPTY]}, READS_WHOLE),
    Row("KV/Txn", {"compare": [FIRST, MIDDLE | {"target": "VALUE", "value": SECRET}]}, READS_WHOLE),
    Row("KV/Txn", {"success": [{"request_txn": {"compare": [RANGE]}}]}, READS_WHOLE),
    Row("KV/Txn", {"success": [_GET_FIRST, {"request_range": MIDDLE}]}, READS_WHOLE, SECRET),
    Row("KV/Txn", {"success": [_GET_FIRST] * 99 + [{"request_range": MIDDLE}]}, READS_WHOLE, SECRET),
    Row("KV/Txn", {"compare": [FIRST], "failure": [_GET_RANGE]}, READS_WHOLE, SECRET),
    Row("KV/Txn", {"success": [{"request_txn": {"success": [_GET_RANGE]}}]}, READS_WHOLE, SECRET),
    # These write, so they are authorized when their entry is applied.
    Row("KV/Txn", {"compare": [RANGE], "failure": [_PUT_LAST]}, READS_WHOLE & WRITES_PART),
    Row("KV/Txn", {"compare": [EMPTY], "success": [_PUT_LAST]}, READS_WHOLE & WRITES_PART),
    Row("KV/Txn", {"success": [_PUT_LAST, _GET_RANGE]}, READS_WHOLE & WRITES_PART, SECRET),
    Row("KV/Txn", {"success": [_PUT_LAST, _PUT_ON_WHOLE_LEASE]}, WRITES_WHOLE),
    Row("KV/Txn", {"success": [_PUT_ON_WHOLE_LEASE, _PUT_LAST]}, WRITES_WHOLE),
    Row("KV/Txn", {}, ANYONE - BAD_TOKENS),
]  # fmt: skip

# ---- watches and leases


def _watch(fields: Fields, allowed: frozenset[str], shows: bytes = b"") -> Row:
    return Row("Watch/Watch", {"create_request": fields}, allowed, shows, count=2 if shows else 1)


_PAST = {"start_revision": 2}
WATCHES = [
    _watch(RANGE, READS_WHOLE),
    _watch(FIRST | _PAST, READS_PART, SECRET),
    _watch(OUTSIDE | _PAST, ROOT, SECRET),
    _watch(RANGE | _PAST, READS_WHOLE, SECRET),
    _watch(UNBOUNDED | _PAST, ROOT, SECRET),
    _watch({"range_end": b"\0"} | _PAST, ROOT, SECRET),
    _watch(RANGE | _PAST | {"prev_kv": True}, READS_WHOLE, SECRET),
    _watch(RANGE | _PAST | {"filters": ["NODELETE"], "fragment": True, "watch_id": 7}, READS_WHOLE, SECRET),
    _watch(RANGE | {"progress_notify": True}, READS_WHOLE),
]


def _revocation(lease: int, allowed: frozenset[str]) -> Row:
    return Row("Lease/LeaseRevoke", {"ID": lease}, allowed, after=[_grant(lease), *RESTORE])


LEASES = [
    Row("Lease/LeaseGrant", {"ID": 9, "TTL": 9000}, USERS, after=[("Lease/LeaseRevoke", {"ID": 9})]),
    _revocation(WHOLE_LEASE, WRITES_WHOLE),
    _revocation(PART_LEASE, WRITES_PART),
    _revocation(EMPTY_LEASE, USERS),
    Row("Lease/LeaseKeepAlive", {"ID": WHOLE_LEASE}, WRITES_WHOLE, count=1),
    Row("Lease/LeaseKeepAlive", {"ID": PART_LEASE}, WRITES_PART, count=1),
    Row("Lease/LeaseKeepAlive", {"ID": EMPTY_LEASE}, USERS, count=1),
    Row("Lease/LeaseTimeToLive", {"ID": WHOLE_LEASE, "keys": True}, READS_WHOLE, b"k/b"),
    Row("Lease/LeaseTimeToLive", {"ID": PART_LEASE, "keys": True}, READS_PART, b"k/d"),
    Row("Lease/LeaseTimeToLive", {"ID": WHOLE_LEASE}, USERS, b"k/", only_to=NOBODY),
    Row("Lease/LeaseLeases", {}, READS_WHOLE),
    Row("Lease/LeaseLeases", {}, ROOT, before=[("KV/Put", OUTSIDE | {"lease": EMPTY_LEASE})], after=RESTORE),
]

# ---- locks and elections. Of the keys under the name k/b, the part has only k/b/5, that of EMPTY_LEASE.

_CLEAR: list[Step] = [("KV/DeleteRange", {"key": b"k/", "range_end": b"z0"}), *RESTORE]
_ELECT: list[Step] = [("KV/Put", {"key": b"k/b/5", "value": SECRET, "lease": EMPTY_LEASE})]
_LEADER = {"name": b"k/b", "key": b"k/b/5", "rev": _created(b"k/b/5"), "lease": EMPTY_LEASE}
_MIDDLE_LEADER = {"name": b"k/c", "key": b"k/b", "rev": _created(b"k/b"), "lease": EMPTY_LEASE}
_OWN_KEY_SUFFICES = Difference(
    READS_WHOLE & WRITES_PART, "Lock or Campaign by a user with access to only its own key", leaves_key=True
)
_ENDS_SILENTLY = Difference(READS_WHOLE, "Observe without read access to the election", is_silent=True)


def _contenders(name: str) -> list[Row]:
    return [
        Row(name, {"name": b"k/c", "lease": EMPTY_LEASE}, EDITS_PART, after=_CLEAR),
        Row(
            name, {"name": b"k/b", "lease": EMPTY_LEASE}, EDITS_PART, after=_CLEAR, in_etcd=_OWN_KEY_SUFFICES
        ),
        Row(name, {"name": b"k/b", "lease": PART_LEASE}, EDITS_WHOLE, after=_CLEAR),
        Row(name, {"name": b"k/c", "lease": WHOLE_LEASE}, READS_PART & WRITES_WHOLE, after=_CLEAR),
        Row(name, {"name": b"z"}, ROOT, after=_CLEAR, grants_lease=True),
    ]


LOCKS = [Row("Lock/Unlock", FIRST, WRITES_PART, after=RESTORE), *_contenders("Lock/Lock")]
ELECTIONS = [
    Row("Election/Proclaim", {"leader": _LEADER}, EDITS_PART, before=_ELECT),
    Row("Election/Proclaim", {"leader": _MIDDLE_LEADER}, EDITS_WHOLE, after=RESTORE),
    Row("Election/Proclaim", {"leader": _LEADER | {"lease": WHOLE_LEASE}}, READS_PART & WRITES_WHOLE,
        before=_ELECT),
    Row("Election/Leader", {"name": b"k/b"}, READS_WHOLE, SECRET, before=_ELECT),
    Row("Election/Observe", {"name": b"k/b"}, READS_WHOLE, SECRET, count=1, denial="observe closed early",
        in_etcd=_ENDS_SILENTLY),
    Row("Election/Resign", {"leader": _LEADER}, EDITS_PART, before=_ELECT),
    Row("Election/Resign", {"leader": _MIDDLE_LEADER}, EDITS_WHOLE, after=RESTORE),
    *_contenders("Election/Campaign"),
]  # fmt: skip

# ---- the cluster


async def _unused_url(server: Any) -> str:
    return str(server.unused_url())


def _member(*, is_learner: bool) -> Lookup:
    def select(response: Any) -> int:
        return next(member.ID for member in response.members if member.isLearner == is_learner)

    return read("Cluster/MemberList", {}, select)


_SELF = _member(is_learner=False)
_LEARNER = {"ID": _member(is_learner=True)}
_NEW_LEARNER = {"peerURLs": [_unused_url], "isLearner": True}
_ADD: list[Step] = [("Cluster/MemberAdd", _NEW_LEARNER)]
_REMOVE: list[Step] = [("Cluster/MemberRemove", _LEARNER)]
_RAISE = {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": _SELF}
_DISARM = _RAISE | {"action": "DEACTIVATE"}

CLUSTER = [
    Row("Cluster/MemberList", {}, USERS, b"n1"),
    Row("Cluster/MemberList", {"linearizable": True}, USERS, b"n1"),
    Row("Cluster/MemberAdd", _NEW_LEARNER, ROOT, after=_REMOVE),
    Row("Cluster/MemberRemove", _LEARNER, ROOT, before=_ADD),
    Row("Cluster/MemberUpdate", _LEARNER | {"peerURLs": [_unused_url]}, ROOT, before=_ADD, after=_REMOVE),
    Row("Cluster/MemberPromote", _LEARNER, ROOT, before=_ADD, after=_REMOVE, fails_later="in sync"),
    Row("KV/Compact", {"revision": REVISION}, ROOT, before=RESTORE),
    Row("KV/Compact", {"revision": REVISION, "physical": True}, ROOT, before=RESTORE),
]  # fmt: skip
MAINTENANCE = [
    Row("Maintenance/Status", {}, USERS),
    Row("Maintenance/Alarm", {}, USERS),
    Row("Maintenance/Alarm", _RAISE, ROOT, after=[("Maintenance/Alarm", _DISARM)]),
    Row("Maintenance/Alarm", _DISARM, ROOT, before=[("Maintenance/Alarm", _RAISE)]),
    Row("Maintenance/Defragment", {}, ROOT),
    Row("Maintenance/Hash", {}, ROOT),
    Row("Maintenance/HashKV", {}, ROOT),
    Row("Maintenance/HashKV", {"revision": REVISION}, ROOT),
    Row("Maintenance/Snapshot", {}, ROOT),
    Row("Maintenance/MoveLeader", {"targetID": _SELF}, ROOT),
    Row("Maintenance/Downgrade", {"action": "VALIDATE", "version": "3.6"}, ROOT),
    Row("Maintenance/Downgrade", {"action": "CANCEL"}, ROOT),
    Row("Maintenance/Downgrade", {"action": "ENABLE", "version": "3.1"}, ROOT, fails_later="target version"),
]

# ---- users and roles

_USER = {"name": "new"}
_ADD_USER: list[Step] = [("Auth/UserAdd", _USER | {"password": "new"})]
_DELETE_USER: list[Step] = [("Auth/UserDelete", _USER)]
_ADD_ROLE: list[Step] = [("Auth/RoleAdd", {"name": "new"})]
_DELETE_ROLE: list[Step] = [("Auth/RoleDelete", {"role": "new"})]
# No user may extend or reduce even their own permissions.
_GRANT_ROLE = {"user": "editor", "role": "root"}
_REVOKE_ROLE = {"name": "editor", "role": "root"}
_GRANT = {"name": "editor", "perm": UNBOUNDED | {"permType": "READWRITE"}}
_REVOKE = UNBOUNDED | {"role": "editor"}

AUTH = [
    Row("Auth/AuthStatus", {}, ANYONE - BAD_TOKENS),
    Row("Auth/Authenticate", {"name": "reader", "password": "reader"}, ANYONE),
    Row("Auth/Authenticate", {"name": "root", "password": "reader"}, NOBODY, denial="authentication failed"),
    Row("Auth/UserGet", {"name": "root"}, ROOT, b"root"),
    Row("Auth/UserGet", {"name": "reader"}, ROOT | {"reader"}, b"reader"),
    Row("Auth/UserList", {}, ROOT, b"reader"),
    Row("Auth/RoleGet", {"role": "root"}, ROOT),
    Row("Auth/RoleGet", {"role": "reader"}, ROOT | {"reader"}, b"k/"),
    Row("Auth/RoleList", {}, ROOT, b"reader"),
    Row("Auth/UserAdd", _USER | {"password": "new"}, ROOT, after=_DELETE_USER),
    Row("Auth/UserAdd", _USER | {"options": {"no_password": True}}, ROOT, after=_DELETE_USER),
    Row("Auth/UserDelete", _USER, ROOT, before=_ADD_USER),
    Row("Auth/UserGrantRole", _GRANT_ROLE, ROOT, after=[("Auth/UserRevokeRole", _REVOKE_ROLE)]),
    Row("Auth/UserRevokeRole", {"name": "editor", "role": "editor"}, ROOT,
        after=[("Auth/UserGrantRole", {"user": "editor", "role": "editor"})]),
    Row("Auth/RoleAdd", {"name": "new"}, ROOT, after=_DELETE_ROLE),
    Row("Auth/RoleDelete", {"role": "new"}, ROOT, before=_ADD_ROLE),
    Row("Auth/RoleGrantPermission", _GRANT, ROOT, after=[("Auth/RoleRevokePermission", _REVOKE)]),
    Row("Auth/RoleRevokePermission", _REVOKE, ROOT, before=[("Auth/RoleGrantPermission", _GRANT)]),
    Row("Auth/AuthEnable", {}, ROOT),
    Row("Auth/AuthDisable", {}, ROOT, after=[("Auth/AuthEnable", {})]),
    Row("Auth/UserChangePassword", _USER | {"hashedPassword": "aGFzaA=="}, ROOT,
        before=_ADD_USER, after=_DELETE_USER),
    Row("Auth/UserChangePassword", {"name": "editor", "password": "editor"}, ROOT),  # ends editor's token
]  # fmt: skip

# ---- state machines and jobs


@dataclass
class Sold:
    item: str


class Shop(tercet.StateMachine):
    """Only ``sell`` and ``note`` are in the part."""

    stock: tercet.Table[str, str]
    jobs: tercet.JobTable[int, str]

    @tercet.command
    def fill(self) -> None:
        self.stock["secret"] = "secret"
        self.jobs.add(1, "secret")
        self.emit(Sold("secret"))

    @tercet.command
    def remind(self) -> None:
        self.set_timer("secret", 9000, self.remind)

    @tercet.command
    def sell(self, item: str = "") -> str:
        is_first_sale = item not in self.stock
        self.stock[item] = self.stock.get(item, "") + "+"
        return "secret" if is_first_sale else ""

    @tercet.query
    def note(self) -> str:
        return self.stock["secret"]

    @tercet.query
    def audit(self) -> str:
        return self.stock["secret"]


class Vault(Shop, name="vault"):
    pass


MACHINES = (Shop, Vault)
WORKER_LEASE = 7
_SHOP = {"machine": "shop"}
_VAULT = {"machine": "vault"}
_SELL = _SHOP | {"method": "sell"}
_REMIND = _SHOP | {"method": "remind"}
_NOTE = _SHOP | {"method": "note"}
_AUDIT = _SHOP | {"method": "audit"}
_SESSION = {
    "id": once(read("Machines/OpenSession", _SELL, lambda response: response.id)),
    "sequences": [1],
}
_WORKER = _SHOP | {"field": "jobs", "worker": WORKER_LEASE}
_TOKEN = once(read("Machines/Attempts", _WORKER | {"wait_ms": 10_000}, lambda response: response.tokens[0]))
_ATTEMPT = {"held": {"key": b"tercet/attempt:jobs", "create_revision": _TOKEN, "lease": WORKER_LEASE}}
_JOIN = _SHOP | {"method": "jobs.join", "arguments": f'[{WORKER_LEASE}, "node", 1, []]'}
_MACHINE_DATA: list[Step] = [
    ("Machines/Call", _SHOP | {"method": "fill"}),
    ("Machines/Call", _VAULT | {"method": "fill"}),
    ("Machines/Call", _REMIND),
    _grant(WORKER_LEASE),
    ("Machines/Call", _JOIN),
    ("Machines/Attempts", _WORKER | {"wait_ms": 10_000}),
]


def _held(key: bytes) -> Fields:
    return {"held": {"key": key, "create_revision": _created(key), "lease": _LEASE_OF[key]}}


def _calls(call: Fields, *options: Fields) -> Fields:
    """Return a group of a batch, with one call for each of the options, or one without options."""
    return {**call, "arguments": [""] * (len(options) or 1), "options": list(options)}


async def _fetch_arguments(server: Any) -> str:
    return json.dumps([WORKER_LEASE, [await _TOKEN(server)], JobFormat(int, str).shape, False])


_KEY = {"idempotency_key": "key"}
_IN_SESSION = _SELL | {"session": _SESSION}
_WITH_KEY = _SELL | _KEY | {"arguments": '["last"]'}
_SOLD_IN_SESSION: list[Step] = [("Machines/Call", _IN_SESSION)]
CALLS = [
    # A stored result belongs to its user, whether a session or an idempotency key identifies it.
    Row("Machines/Call", _IN_SESSION, ROOT, SECRET, before=_SOLD_IN_SESSION, denial="session"),
    Row("Machines/Call", _WITH_KEY, WRITES_PART, SECRET, ROOT, before=[("Machines/Call", _WITH_KEY)]),
    Row("Machines/Call", _SELL, WRITES_PART),
    Row("Machines/Call", _VAULT | {"method": "sell"}, ROOT),
    Row("Machines/Call", _REMIND, WRITES_WHOLE),
    Row("Machines/Call", _REMIND | {"inline_failure": True}, WRITES_WHOLE),
    Row("Machines/Call", _REMIND | {"idempotency_key": "remind"}, WRITES_WHOLE),
    Row("Machines/Call", _NOTE, READS_PART, SECRET),
    Row("Machines/Call", _AUDIT, READS_WHOLE, SECRET),
    Row("Machines/Call", _AUDIT | {"serializable": True}, READS_WHOLE, SECRET),
    Row("Machines/Call", _VAULT | {"method": "note"}, ROOT, SECRET),
    Row("Machines/Call", _SELL | _held(b"k/a"), EDITS_PART),
    Row("Machines/Call", _SELL | _held(b"k/b"), READS_WHOLE & WRITES_PART),
    Row("Machines/Call", _SELL | _held(b"k/b") | {"idempotency_key": "b"}, READS_WHOLE & WRITES_PART),
    Row("Machines/Call", _SELL | _ATTEMPT, EDITS_PART),
    Row("Machines/Call", _SELL | _ATTEMPT | {"idempotency_key": "other"}, EDITS_PART),
    Row("Machines/OpenSession", _REMIND, WRITES_WHOLE),
    Row("Machines/OpenSession", _REMIND | _KEY, WRITES_WHOLE),
    Row("Machines/OpenSession", _AUDIT | _KEY, WRITES_WHOLE),  # the query may have been a command
    Row("Machines/OpenSession", _AUDIT, USERS),  # opens none
    Row("Machines/OpenSession", _SELL | _KEY | _held(b"k/b"), READS_WHOLE & WRITES_PART),
]


def _batch(allowed: frozenset[str], *groups: Fields) -> Row:
    field = "calls_with_options" if any(group["options"] for group in groups) else "calls"
    return Row("Machines/CallMany", {field: list(groups)}, allowed)


BATCHES = [
    replace(_batch(ROOT, _calls(_IN_SESSION)), shows=SECRET, before=_SOLD_IN_SESSION, denial="session"),
    _batch(WRITES_PART, _calls(_SELL)),
    _batch(WRITES_WHOLE, _calls(_SELL), _calls(_REMIND)),
    _batch(ROOT, _calls(_SELL), _calls(_VAULT | {"method": "sell"})),
    _batch(READS_WHOLE & WRITES_PART, _calls(_SELL), _calls(_AUDIT)),
    _batch(READS_WHOLE & WRITES_PART, _calls(_SELL), _calls(_SELL, _held(b"k/a"), _held(b"k/b"))),
    _batch(EDITS_PART, _calls(_SELL), _calls(_SELL, {}, _ATTEMPT)),
    _batch(WRITES_WHOLE, _calls(_REMIND, _KEY, {})),
    # The write access that a key needs does not authorize the query without a key.
    replace(_batch(EDITS_WHOLE, _calls(_AUDIT, {"idempotency_key": "audit"}, {})), fails_later="idempotency"),
    Row("Machines/CallMany", {"queries": _calls(_NOTE)}, READS_PART, SECRET),
    Row("Machines/CallMany", {"queries": _calls(_AUDIT), "serializable": True}, READS_WHOLE, SECRET),
    Row("Machines/CallMany", {"queries": _calls(_SHOP | {"method": "unknown"})}, READS_WHOLE),
]
_JOB_ROWS = [
    Row("Machines/Attempts", _WORKER, READS_PART),
    Row("Machines/Attempts", _WORKER | {"field": "other"}, READS_WHOLE),
    Row("Machines/Attempts", _WORKER | _VAULT | {"wait_ms": 1}, ROOT),
    Row("Machines/Call", _SHOP | {"method": "jobs.fetch", "arguments": _fetch_arguments}, READS_PART),
    Row("Machines/Call", _JOIN, WRITES_WHOLE),
    Row("Machines/Call", _SHOP | {"method": "jobs.report", "arguments": "[7, 1, [], false]"}, WRITES_WHOLE),
    Row("Machines/Call", _SHOP | {"method": "jobs.pause"}, WRITES_WHOLE),
    # The lease of a worker has no key, and needs write access to jobs.report.
    Row("Lease/LeaseKeepAlive", {"ID": WORKER_LEASE}, WRITES_WHOLE, count=1),
    Row("KV/Put", FIRST | {"lease": WORKER_LEASE}, WRITES_WHOLE, after=RESTORE),
]
JOBS = [
    *_JOB_ROWS,
    *_in_transaction(_JOB_ROWS[-1:]),
    Row("GET /ui/leases?limit=99", b"", USERS, b"shop.jobs", only_to=READS_WHOLE),
    Row("GET /ui/leases?limit=99", b"", USERS, b'"id":"%d"' % WORKER_LEASE, only_to=READS_WHOLE),
    Row("GET /ui/leases?limit=99", b"", USERS, b'"is_revocable":true,"workers"', only_to=EDITS_WHOLE),
]

_OPEN = _SHOP | {"name": "first", "action": "OPEN"} | _held(b"k/a")
_OPENED: list[Step] = [("Machines/Subscription", _OPEN)]
_STOCK = _SHOP | {"field": "stock"}
_CURSOR = read("Machines/TableKeys", _STOCK, lambda response: response.cursor)
_ROWS = {"with_values": True, "start": b"\0", "stop": b"\xff", "max_bytes": 1000}
_VALUE = "GET /ui/value?field=stock&key=secret&machine="
_DIGEST = blake2b(encode("secret"), digest_size=16).hexdigest()
STATE = [
    Row("Machines/List", {}, USERS, SECRET, only_to=NOBODY),
    Row("GET /ui/rows?table=shop.stock", b"", READS_WHOLE, b"counts"),
    Row("GET /ui/rows?table=vault.stock", b"", ROOT, b"counts"),
    Row("GET /ui/rows?table=shop.stock&find=s", b"", READS_WHOLE, b"counts"),
    Row("GET /ui/rows?table=vault.stock&find=s", b"", ROOT, b"counts"),
    Row(f"{_VALUE}shop", b"", READS_WHOLE, SECRET),
    Row(f"{_VALUE}vault", b"", ROOT, SECRET),
    Row(f"{_VALUE}shop&digest=outdated", b"", READS_WHOLE, SECRET),
    Row(f"{_VALUE}shop&digest={_DIGEST}", b"", READS_WHOLE, b'"json":null'),  # this would confirm a guess
    Row("Machines/Events", _SHOP, READS_PART, SECRET),
    Row("Machines/Events", _VAULT, ROOT, SECRET),
    Row("Machines/Events", _SHOP | {"only_last": True}, READS_PART),
    Row("Machines/Events", _SHOP | {"after": 1, "wait_ms": 1}, READS_PART),
    Row("Machines/Subscription", _OPEN | {"from_oldest": True}, EDITS_PART),
    Row("Machines/Subscription", _OPEN | {"name": "second"}, READS_PART & WRITES_WHOLE),
    Row("Machines/Subscription", _OPEN | _held(b"k/b"), READS_WHOLE & WRITES_PART),
    Row("Machines/Subscription", _OPEN | _VAULT, ROOT),
    Row("Machines/Subscription", _OPEN | {"action": "ACKNOWLEDGE", "position": 1}, EDITS_PART,
        before=_OPENED),
    Row("Machines/Subscription", _SHOP | {"name": "first", "action": "REMOVE"}, EDITS_PART, before=_OPENED),
    Row("Machines/TableKeys", _STOCK, READS_WHOLE, SECRET),
    Row("Machines/TableKeys", _STOCK | _VAULT, ROOT, SECRET),
    Row("Machines/TableKeys", _SHOP | {"field": "new", "formerly": "stock"}, READS_WHOLE, SECRET),
    Row("Machines/TableKeys", _STOCK | {"cursor": _CURSOR, "wait_ms": 1}, READS_WHOLE),
    Row("Machines/TableKeys", _STOCK | _ROWS, READS_WHOLE, SECRET),
    Row("Machines/TableKeys", _STOCK | _ROWS | {"wait_ms": 1}, READS_WHOLE, SECRET),
    Row("Machines/TableKeys", _STOCK | _ROWS | _VAULT | {"wait_ms": 1}, ROOT, SECRET),
]  # fmt: skip
_TIMER = _SHOP | {"names": ["secret"]}
OPERATIONS = [
    Row("Machines/Inspect", _STOCK, READS_WHOLE, SECRET),
    Row("Machines/Inspect", _STOCK | _VAULT, ROOT, SECRET),
    *(Row("Machines/Inspect", _SHOP | {"part": part}, READS_WHOLE, SECRET) for part in ("TIMERS", "EVENTS")),
    *(
        Row("Machines/Inspect", _SHOP | {"part": part, "field": "jobs"}, READS_WHOLE, shows)
        for part, shows in (("JOBS", SECRET), ("WORKERS", b"node"), ("GROUPS", b""))
    ),
    Row("Machines/Export", _SHOP, ROOT, SECRET),
    Row("Machines/ChangeTimers", _TIMER, ROOT, fails_later="failed"),
    Row("Machines/ChangeTimers", _TIMER | {"cancel": True}, ROOT, after=[("Machines/Call", _REMIND)]),
    Row("Machines/ResetTime", {}, ROOT),
    Row("Machines/Manage", {"kind": "RENAME", "id": 1, "source": "vault", "machine": "safe"}, ROOT),
    Row("Machines/Manage", {"kind": "DELETE", "id": 2, "machine": "safe"}, ROOT),
]

# ---- monitoring

_REFLECTION = "ServerReflection/ServerReflectionInfo"
MONITORING = [
    Row("grpc.health.v1.Health/Check", {}, ANYONE),
    Row("grpc.health.v1.Health/List", {}, ANYONE),
    Row("grpc.health.v1.Health/Watch", {}, ANYONE, count=1),
    *(Row(f"GET {path}", b"", ANYONE, SECRET, only_to=NOBODY) for path in (
        "/version", "/health", "/health?serializable=true", "/livez", "/readyz?verbose", "/debug/vars",
        "/metrics",
    )),
]  # fmt: skip
_STATIC = ("/ui", "/ui/", "/ui/scripts/main.js")
OWN_MONITORING = [
    Row(f"grpc.reflection.v1.{_REFLECTION}", {"list_services": "*"}, ANYONE, b"KV", count=1),
    Row(f"grpc.reflection.v1alpha.{_REFLECTION}", {"list_services": "*"}, ANYONE, b"KV", count=1),
    Row("ClusterHealth/Incarnation", {}, ANYONE),
    Row("ClusterHealth/Reports", {}, USERS, SECRET, only_to=NOBODY),
    Row("ClusterHealth/Reports", {"with_details": True}, USERS, SECRET, only_to=NOBODY),
    Row("Traffic/Top", {}, ROOT),
    *(Row(f"GET /{path}/{check}", b"", ANYONE) for path, checks in CHECKS.items() for check in checks),
    *(Row(f"GET /{path}/{check}?verbose=1&exclude=none", b"", ANYONE, SECRET, only_to=NOBODY)
      for path, checks in CHECKS.items() for check in checks),
    *(Row(f"GET /{path}?verbose=1&exclude=none", b"", ANYONE, SECRET, only_to=NOBODY) for path in CHECKS),
    Row("GET /health?exclude=NOSPACE", b"", ANYONE, SECRET, only_to=NOBODY),
    Row("OPTIONS /v3/kv/range", b"", ANYONE),
    Row("PUT /config/local/log", b'{"Level": "DEBUG"}', NOBODY, denial="Authentication is enabled"),
]  # fmt: skip


async def _own_id(server: Any) -> bytes:
    return b"%x" % await _SELF(server)


_SERVED_KEY = {"key": b"tercet/serve/Room/secret/0000000000000001-1", "lease": EMPTY_LEASE}
CONSOLE = [
    *(Row(f"GET {path}", b"", ANYONE) for path in _STATIC),
    Row("GET /ui/cluster", b"", USERS, b"n1"),
    Row("GET /ui/status", b"", USERS, b'"readable":[["ay8=","azA="]', only_to=READS_WHOLE - ROOT),  # k/ to k0
    Row("GET /ui/status", b"", USERS, b'"writable":[["ay8=","azA="]', only_to=WRITES_WHOLE - ROOT),
    Row("POST /ui/deletion?revision=2", b"ay9h", READS_PART, b"revision"),  # k/a
    Row("POST /ui/deletion?revision=2", b"ay9i", READS_WHOLE, b"revision"),  # k/b
    Row("GET /ui/leases?limit=9", b"", USERS, b'"id":"%d"' % EMPTY_LEASE, only_to=ROOT),
    Row("GET /ui/leases?limit=9", b"", USERS, b'"ay9h","is_revocable":true', only_to=EDITS_WHOLE),
    Row("GET /ui/leases?limit=9", b"", USERS, b"ay9h", only_to=READS_WHOLE),  # k/a, of WHOLE_LEASE
    # ``test_console_guards.py`` has a user that may read only one class, and the open calls.
    Row("GET /ui/served?page=1", b"", USERS, SECRET, only_to=ROOT, before=[("KV/Put", _SERVED_KEY)]),
    *(
        Row(f"GET /ui/served?page=1&{selection}", b"", USERS, SECRET, only_to=ROOT)
        for selection in ("class=Room", "process=1", "find=s")
    ),
    Row("GET /ui/served?page=2", b"", USERS, b"Room", only_to=ROOT),
    Row("POST /ui/open-calls", b"", USERS, b"silent_members"),
    Row("POST /ui/open-calls", b"1", USERS, b"silent_members"),
    Row("POST /ui/lead", _own_id, ROOT),
    *(Row(f"GET /ui/raft/trace{query}", b"", ROOT) for query in ("", "?since=1")),
    *(
        Row(f"GET /ui/raft/{name}", b"", ROOT, fails_later="no trace player")
        for name in ("page", "view", "page?since=1", "view?since=1")
    ),
]

# ---- the v2 API. It has its own users, here with the same names. Their whole is /k*, and their part is /k/a.

_V2_USER = b'{"user": "new", "password": "new"}'
_V2_RESTORE: list[Step] = [("PUT /v2/keys/k/a", b"value=secret"), ("PUT /v2/keys/k/b", b"value=secret")]
_V2_KEYS = [
    Row("GET /v2/keys/k/a", b"", READS_PART, SECRET),
    Row("GET /v2/keys/k/b", b"", READS_WHOLE, SECRET),
    Row("GET /v2/keys/k/b?quorum=true", b"", READS_WHOLE, SECRET),
    Row("GET /v2/keys/k/b?wait=true&waitIndex=1", b"", READS_WHOLE, SECRET),
    Row("GET /v2/keys/k/a?recursive=true", b"", READS_WHOLE, SECRET),
    Row("GET /v2/keys/k?recursive=true&wait=true&waitIndex=1", b"", READS_WHOLE, SECRET),
    Row("GET /v2/keys?recursive=true", b"", ROOT, SECRET),
    Row("GET /v2/keys/k?sorted=true&stream=true", b"", READS_WHOLE, SECRET),
    # As in etcd 3.4, a write returns the previous value without read access.
    Row("PUT /v2/keys/k/a", b"value=secret", WRITES_PART, SECRET),
    Row("PUT /v2/keys/k/b?prevValue=secret", b"value=secret", WRITES_WHOLE),
    Row("PUT /v2/keys/k/b?prevExist=true&noValueOnSuccess=true", b"value=secret", WRITES_WHOLE),
    Row("PUT /v2/keys/k/b?prevIndex=999", b"value=secret", WRITES_WHOLE, fails_later="Compare failed"),
    Row("PUT /v2/keys/k/b", b"refresh=true&ttl=9000", WRITES_WHOLE, SECRET),
    Row("PUT /v2/keys/k/new?dir=true", b"", WRITES_WHOLE, after=[("DELETE /v2/keys/k/new?dir=true", b"")]),
    Row("POST /v2/keys/k", b"value=new", WRITES_WHOLE),
    Row("DELETE /v2/keys/k/a", b"", WRITES_PART, after=_V2_RESTORE),
    Row("DELETE /v2/keys/k/a?recursive=true", b"", WRITES_WHOLE, after=_V2_RESTORE),
]
_V2_ADMINISTRATION = [
    *(Row(f"GET /v2/{path}", b"", ANYONE, SECRET, only_to=NOBODY) for path in (
        "members", "members/leader", "machines", "stats/self", "stats/leader", "stats/store", "auth/enable",
    )),
    Row("POST /v2/members", b"{}", ROOT, fails_later="Content-Type"),
    Row("PUT /v2/members/9", b"{}", ROOT, fails_later="Content-Type"),
    Row("DELETE /v2/members/9", b"", ROOT, fails_later="No such member"),
    *(Row(f"GET /v2/auth/{path}", b"", ROOT, b"reader") for path in (
        "users", "users/reader", "roles", "roles/reader",
    )),
    Row("PUT /v2/auth/users/new", _V2_USER, ROOT),
    Row("DELETE /v2/auth/users/new", b"", ROOT),
    Row("PUT /v2/auth/roles/new", b'{"role": "new"}', ROOT),
    Row("DELETE /v2/auth/roles/new", b"", ROOT),
    Row("PUT /v2/auth/enable", b"", ROOT, fails_later="already enabled"),
    Row("PUT /config/local/log", b'{"Level": "DEBUG"}', NOBODY, denial="Authentication is enabled"),
    Row("DELETE /v2/auth/enable", b"", ROOT),
]  # fmt: skip


class Section(NamedTuple):
    """Rows that share a member."""

    rows: Sequence[Row]
    #: "etcd": etcd 3.7 has these requests too. "tercet": it does not. "machines" also deploys ``MACHINES``.
    #: "v2" enables the authentication of only that API.
    api: str = "etcd"
    data: Sequence[Step] = ()  # besides ``DATA``


TABLE = {
    "ranges": Section(RANGES),
    "range streams": Section([replace(row, name="KV/RangeStream") for row in RANGES]),
    "puts": Section(PUTS),
    "deletions": Section(DELETIONS),
    "transactions": Section([replace(row, after=RESTORE) for row in TRANSACTIONS]),
    "ranges in transactions": Section([*_in_transaction(RANGES)]),
    "puts in transactions": Section([*_in_transaction(PUTS)]),
    "deletions in transactions": Section([*_in_transaction(DELETIONS)]),
    "nested ranges": Section([*_in_transaction(RANGES, is_nested=True)]),
    "nested writes": Section([*_in_transaction([*PUTS, *DELETIONS], is_nested=True)]),
    "watches": Section(WATCHES),
    "leases": Section(LEASES),
    "locks": Section(LOCKS),
    "elections": Section(ELECTIONS),
    "cluster": Section(CLUSTER),
    "maintenance": Section(MAINTENANCE),
    "users and roles": Section(AUTH),
    "monitoring": Section(MONITORING),
    "own monitoring": Section(OWN_MONITORING, "tercet"),
    "console": Section(CONSOLE, "tercet"),
    # No row can follow this one, which revokes the callers' tokens.
    "logout": Section([Row("POST /ui/logout", b"", USERS, b'"is_revoked":true')], "tercet"),
    "calls": Section(CALLS, "machines", _MACHINE_DATA),
    "batches": Section(BATCHES, "machines", _MACHINE_DATA),
    "jobs": Section(JOBS, "machines", _MACHINE_DATA),
    "events and tables": Section(STATE, "machines", _MACHINE_DATA),
    "machine operations": Section(OPERATIONS, "machines", _MACHINE_DATA),
    "v2 keys": Section(_V2_KEYS, "v2", _V2_RESTORE),
    "v2 administration": Section(_V2_ADMINISTRATION, "v2", _V2_RESTORE),
}

#: The fields that give no further access, by message. Every other field must be set in a row of each RPC that
#: has it. After a slash, the name of an RPC limits an entry to that RPC.
NO_FURTHER_ACCESS = {
    # These sort or filter the keys of a range that is authorized as a whole.
    "RangeRequest": "sort_order sort_target min_mod_revision max_mod_revision min_create_revision"
    " max_create_revision",
    # The values that a permitted request stores, or with which it compares a readable key.
    "PutRequest": "value",
    "CampaignRequest": "value",
    "ProclaimRequest": "value",
    "Compare": "result version create_revision mod_revision lease",
    # These concern only the watches of the caller's own stream.
    "WatchRequest": "cancel_request progress_request",
    "WatchCancelRequest": "watch_id",
    # Anyone may call these methods.
    "HealthCheckRequest": "service",
    "ServerReflectionRequest": "host file_by_filename file_containing_symbol file_containing_extension"
    " all_extension_numbers_of_type",
    "ExtensionRequest": "containing_type extension_number",
    # Only root may call these methods.
    "AuthUserAddRequest": "hashedPassword",
    "ManageRequest": "has_started replace schema row_count time_shift checksum size offset rows is_last",
    "MachineRow": "group key value",
    # These describe the caller's class, and can only make a permitted request fail.
    "CallRequest": "version converted_at types_digest types",
    "Calls": "version converted_at types_digest types",
    "EventsRequest": "types version",
    # These select from a state that is authorized as a whole, or from the caller's own session.
    "InspectRequest": "limit after prefix search job_state job_group",
    "TableCursor": "feed position next_key format",
    "AttemptsRequest": "tokens cancelled",
    "Session": "first_pending",
    # These RPCs reuse ``CallRequest``, and ignore these fields or reject them.
    "CallRequest/CallMany": "machine method arguments session inline_failure serializable",
    "CallRequest/OpenSession": "arguments session inline_failure serializable",
    "Session/OpenSession": "id sequences",
}
