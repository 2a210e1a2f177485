"""The entries from which the recorded log of a new apply version is made.

They cover every command, with successes and failures, under each alarm and with auth enabled. Changes to this
file do not affect the logs that are already recorded.
"""

from __future__ import annotations

import random
from base64 import b64encode
from collections.abc import Iterator
from typing import Any

import msgspec
from google.protobuf.message import Message

from tercet.core.apply_version import (
    GUARDED_WORKERS,
    INTRODUCED_IN,
    LOGOUTS,
    RAISED_REVISION,
    REMOVAL_REASONS,
    encode_activation,
)
from tercet.core.auth.commands import AUTH_COMMANDS, encode_authenticate, encode_logout, wrap
from tercet.core.auth.values import Identity
from tercet.core.incarnation import Incarnation
from tercet.core.lease.workers import Join, guard_key
from tercet.core.machine import Command, Machine, encode_command
from tercet.core.machine_rows import GroupWrites, Writes
from tercet.core.members import (
    MemberCommand,
    MemberView,
    added_member,
    bootstrap_entries,
    conditional_change,
    conf_change,
)
from tercet.core.raft.types import Entry, EntryKind, encode_conf_change
from tercet.core.v2.timestamps import SECOND
from tercet.core.v2.values import Expiry, Write
from tercet.core.wire.proto import auth_pb2 as auth
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc

from .machine_writes import next_writes, worker_rows

Request = tuple[int, Message | bytes]

TERM = 2
NOW = 1_700_000_000 * SECOND
KEYS = (b"a", b"b", b"c", b"d")
MEMBERS = (1, 2, 3)
CONF_CHANGES = (Command.MEMBER_ADD, Command.MEMBER_REMOVE, Command.MEMBER_PROMOTE)


def entries(machine: Machine, version: int) -> Iterator[Entry]:
    """Yield the log for ``version``. The caller applies each entry to ``machine`` before the next one."""
    yield from bootstrap_entries((one, f"n{one}", (f"http://n{one}:2380",)) for one in MEMBERS)
    yield Entry(TERM, machine.applied_index + 1)
    for kind, request in _requests(machine, version):
        index = machine.applied_index + 1
        payload = request if isinstance(request, bytes) else request.SerializeToString(deterministic=True)
        header = encode_command(kind, 1, index, b"")  # type: ignore[arg-type]
        if kind in CONF_CHANGES:
            change = conf_change(MemberCommand(kind), payload, header)
            yield Entry(TERM, index, encode_conf_change(change), EntryKind.CONF_CHANGE)
        else:
            yield Entry(TERM, index, header + payload)


def _requests(machine: Machine, version: int) -> Iterator[Request]:
    rng = random.Random(1)
    yield Command.APPLY_VERSION, encode_activation(version + 1, MEMBERS[:2])
    yield Command.APPLY_VERSION, encode_activation(version, MEMBERS)
    yield from _cluster()
    yield from _leases()
    for _ in range(50):
        yield _random_v3(rng)
    yield from _lifecycle(machine)
    yield from _v2(machine)
    for revision in (machine.revision + 1, machine.revision - 5, machine.revision - 5):
        yield Command.COMPACTION, rpc.CompactionRequest(revision=revision)
    old_read = rpc.RequestOp(request_range=rpc.RangeRequest(key=b"a", revision=2))
    yield Command.TXN, rpc.TxnRequest(success=[old_read])
    yield from _state_machine(machine)
    yield Command.MACHINE_WRITES, b"\xff"
    yield Command.PUT, b"\xff"
    yield Command.V2_WRITE, b"\xff"
    yield from _one_of_each(machine, version)
    for alarm in (rpc.NOSPACE, rpc.CORRUPT):
        yield Command.ALARM, rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=2, alarm=alarm)
        yield from _one_of_each(machine, version)
        yield Command.ALARM, rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE, memberID=2, alarm=alarm)
    yield from _auth(machine, version)
    if version >= REMOVAL_REASONS:
        yield from _repair(machine)
    if version >= RAISED_REVISION:
        yield from _raises(machine)


def _cluster() -> Iterator[Request]:
    yield Command.CLUSTER_VERSION, internal.ClusterVersion(version="3.5.0")
    yield Command.DOWNGRADE, internal.Downgrade(target="3.4.0")
    for member in (1, 1, 9):
        attributes = internal.MemberAttributes(member_id=member, name="n1", client_urls=["http://n1:2379"])
        attributes.incarnation = Incarnation(id=member).encode()
        yield Command.MEMBER_ATTRIBUTES, attributes
    for payload in (Incarnation(id=2).encode(), Incarnation(id=3, ancestors=(1,)).encode(), b"?"):
        yield Command.INCARNATION, payload
    for member in (4, 4, 5):
        learner = rpc.Member(ID=member, peerURLs=[f"http://n{member}:2380"], isLearner=True)
        yield Command.MEMBER_ADD, added_member(learner, 1)
    for url in ("http://n1:2380", "http://moved:2380"):
        yield Command.MEMBER_UPDATE, rpc.MemberUpdateRequest(ID=4, peerURLs=[url])
    for kind in (Command.MEMBER_PROMOTE, Command.MEMBER_REMOVE):
        yield from [(kind, rpc.MemberRemoveRequest(ID=4))] * 2
    yield Command.MEMBER_ADD, added_member(rpc.Member(ID=4, peerURLs=["http://n4:2380"]), 1)


def _lifecycle(machine: Machine) -> Iterator[Request]:
    node = MemberView(20, "n20", ("http://n20:2380",), is_learner=True, peers=("n1", "n20"))
    for command in (MemberCommand.ADD, MemberCommand.UPDATE, MemberCommand.PROMOTE, MemberCommand.REMOVE):
        for digest in (b"outdated", machine.members.digest()):
            yield Command(command), conditional_change(command, node, digest)
        yield Command.MEMBER_ATTRIBUTES, internal.MemberAttributes(member_id=20, name="n20", peers=["n20"])


def _repair(machine: Machine) -> Iterator[Request]:
    node = MemberView(21, "n21", ("http://n21:2380",), peers=("n1", "n21"))
    yield Command.MEMBER_ADD, conditional_change(MemberCommand.ADD, node, machine.members.digest())
    digest = machine.members.digest()
    yield Command.MEMBER_REMOVE, conditional_change(MemberCommand.REMOVE, node, digest, is_repair=True)


def _raises(machine: Machine) -> Iterator[Request]:
    """Yield targets below, at and above the revision, and above the limit. A write follows each."""
    for offset in (-1, 0, 1, NOW // 1000, 1 << 62):
        yield Command.RAISE_REVISION, internal.RaiseRevision(revision=machine.revision + offset)
        yield Command.PUT, rpc.PutRequest(key=b"a", prev_kv=True)
    yield Command.RAISE_REVISION, b"\xff"
    for floor in (100, 99, 101, 1 << 63):
        yield Command.RAISE_REVISION, internal.RaiseRevision(event_floor=floor)


def _leases() -> Iterator[Request]:
    for lease in (1, 2, 3, 3):
        yield Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=60)
    for key, lease in zip(KEYS[::-1], (1, 1, 2, 3), strict=True):
        yield Command.PUT, rpc.PutRequest(key=key, value=b"leased", lease=lease)
    checkpoints = [rpc.LeaseCheckpoint(ID=lease, remaining_TTL=30) for lease in (3, 9)]
    yield Command.LEASE_CHECKPOINT, rpc.LeaseCheckpointRequest(checkpoints=checkpoints)
    yield from [(Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=1))] * 2
    for term in (TERM - 1, TERM):
        yield Command.LEASE_EXPIRE, internal.LeaseExpire(ID=2, term=term)


def _random_v3(rng: random.Random) -> Request:
    put = rpc.PutRequest(key=rng.choice(KEYS[:2]), prev_kv=rng.random() < 0.5)
    put.ignore_value, put.ignore_lease = rng.random() < 0.2, rng.random() < 0.2
    put.value = b"" if put.ignore_value else b"%d" % rng.randrange(3)
    put.lease = 0 if put.ignore_lease else rng.choice((0, 0, 0, 3, 3, 9))
    delete = rpc.DeleteRangeRequest(key=rng.choice(KEYS), range_end=rng.choice((b"", b"\0")), prev_kv=True)
    if rng.random() < 0.5:
        return (Command.PUT, put) if rng.random() < 0.8 else (Command.DELETE_RANGE, delete)
    target, field, value = rng.choice((
        ("VERSION", "version", 1), ("CREATE", "create_revision", 0), ("MOD", "mod_revision", 20),
        ("VALUE", "value", b"1"), ("LEASE", "lease", 3),
    ))  # fmt: skip
    compare = rpc.Compare(
        key=rng.choice(KEYS[:3]), range_end=rng.choice((b"", b"", b"z")), target=target,
        result=rng.choice(("EQUAL", "GREATER", "LESS", "NOT_EQUAL")), **{field: value},
    )  # fmt: skip
    read = rpc.RangeRequest(
        key=b"a", range_end=b"z", limit=rng.randrange(3), keys_only=rng.random() < 0.3,
        sort_order=rng.choice(("NONE", "ASCEND", "DESCEND")),
        sort_target=rng.choice(("KEY", "VERSION", "CREATE", "MOD", "VALUE")),
    )  # fmt: skip
    inner = rpc.RequestOp(request_put=rpc.PutRequest(key=rng.choice(KEYS[2:]), value=b"nested"))
    nested = rpc.RequestOp(request_txn=rpc.TxnRequest(compare=[compare], success=[inner]))
    return Command.TXN, rpc.TxnRequest(
        compare=[compare],
        success=[rpc.RequestOp(request_put=put), nested, rpc.RequestOp(request_range=read)],
        failure=[rpc.RequestOp(request_range=read), rpc.RequestOp(request_delete_range=delete)],
    )


def _v2(machine: Machine) -> Iterator[Request]:
    """Yield each kind of write against a file, a directory and a missing key."""

    def write(method: str, path: str, value: str = "", **options: Any) -> Request:
        now = NOW + machine.applied_index * SECOND
        return Command.V2_WRITE, msgspec.msgpack.encode(Write(method, path, now, value, **options))

    options: dict[str, Any]
    for method in ("PUT", "DELETE"):
        for options in (
            {}, {"ttl": 5}, {"dir": True}, {"recursive": True}, {"prev_exist": False}, {"prev_exist": True},
            {"prev_exist": True, "refresh": True, "ttl": 9}, {"prev_value": "old"}, {"prev_value": "other"},
            {"prev_index": 1},
        ):  # fmt: skip
            top = f"/case{machine.applied_index}"
            yield write("PUT", f"{top}/dir/child", "child")
            yield write("PUT", f"{top}/file", "old")
            if "prev_index" in options:
                options = {"prev_index": machine.v2.index}
            for name in ("file", "dir", "missing"):
                yield write(method, f"{top}/{name}", "" if "refresh" in options else "new", **options)
    for path in ("/queue", "/queue", f"{top}/dir/child"):
        yield write("POST", path, "item")
    yield write("PUT", "/")
    yield write("PUT", "/users/ann", "{}", secret=True)
    yield Command.V2_EXPIRE, _expiry(machine, NOW + 1000 * SECOND)


def _expiry(machine: Machine, now: int) -> bytes:
    return msgspec.msgpack.encode(Expiry(now, (*sorted(machine.v2.tree.expirations.items()), ("/b", 1))))


def _writes(machine: Machine, **groups: GroupWrites) -> Request:
    return Command.MACHINE_WRITES, next_writes(machine, groups, TERM)


def _state_machine(machine: Machine) -> Iterator[Request]:
    """Yield each kind of change to a group of rows, and writes that must have no effect."""
    rows = {b"tea": b"1", b"jam": b"2", b"oil": b"3"}
    yield _writes(
        machine, stock=GroupWrites(put=rows), pool=GroupWrites(put=rows), gone=GroupWrites(put=rows)
    )
    yield _writes(machine, stock=GroupWrites(put={b"tea": b"4"}))
    yield _writes(machine, stock=GroupWrites(delete={b"jam": None}, put={b"jam": b"5"}))
    yield _writes(machine, stock=GroupWrites(delete={b"oil": None, b"missing": None}))
    yield _writes(machine, pool=GroupWrites(clear=True, put={b"oil": b"6"}), gone=GroupWrites(clear=True))
    yield _writes(machine, pool=GroupWrites(delete={b"oil": None}))  # removes the group
    yield _writes(machine)
    term, number = last = machine.custom.last
    lost = {"stock": GroupWrites(put={b"lost": b"7"})}
    for writes in (
        Writes((term - 1, number + 1), last, 0, lost),  # appended in a later term
        Writes((term, number + 2), (term, number + 1), 0, lost),  # after an entry that was lost
        Writes((term, number + 1), (term - 1, number), 0, lost),  # after another leader's entry
        Writes((term, number + 1), last, 1, lost),  # authorized with other permissions
        Writes((term, number + 1), last, 0, {"*last": lost["stock"]}),  # a reserved name
    ):
        yield Command.MACHINE_WRITES, msgspec.msgpack.encode(writes)


def _one_of_each(machine: Machine, version: int) -> Iterator[Request]:
    """Yield the commands whose result may depend on an alarm or on permissions."""
    for key in (b"a", b"z"):
        yield Command.PUT, rpc.PutRequest(key=key, value=b"v")
    put = rpc.RequestOp(request_put=rpc.PutRequest(key=b"b", value=b"v"))
    yield Command.TXN, rpc.TxnRequest(failure=[put])
    yield Command.TXN, rpc.TxnRequest(success=[rpc.RequestOp(request_range=rpc.RangeRequest(key=b"z"))])
    yield Command.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"a")
    yield Command.COMPACTION, rpc.CompactionRequest(revision=machine.revision - 1)
    for lease in (7, 8):
        yield Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=10)
    yield Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=7)
    yield Command.LEASE_EXPIRE, internal.LeaseExpire(ID=8, term=TERM)
    yield Command.V2_WRITE, msgspec.msgpack.encode(Write("PUT", "/brief", NOW, "v", ttl=1))
    yield Command.V2_EXPIRE, _expiry(machine, NOW + 2 * SECOND)
    yield _writes(machine, stock=GroupWrites(put={b"tea": b"%d" % machine.applied_index}))
    yield Command.CAPTURE_STATE, b""
    yield Command.ALARM, rpc.AlarmRequest(action=rpc.AlarmRequest.GET)
    yield AUTH_COMMANDS["UserList"], b""
    for kind, introduced in INTRODUCED_IN.items():  # a command that needs a payload gets its own line above
        if introduced <= version:
            yield kind, b""


def _workers(machine: Machine, version: int) -> Iterator[Request]:
    """Give the lease 20 a worker, 21 an imported one and 22 a key. Then yield joins with each."""
    for lease in (20, 21, 22):
        yield Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=60)
    yield _writes(machine, **worker_rows(live=20, imported=21))
    put = rpc.PutRequest(key=b"j", lease=22).SerializeToString(deterministic=True)
    yield Command.AS_USER, wrap(Identity("root", machine.auth.revision), Command.PUT, put)
    if version >= GUARDED_WORKERS:
        for lease, field in ((20, "jobs"), (20, "other"), (21, "other"), (22, "jobs"), (23, "jobs")):
            joins = [Join(lease, guard_key("queue", field))]
            yield Command.MACHINE_WRITES, next_writes(machine, {}, TERM, joins)


def _auth(machine: Machine, version: int) -> Iterator[Request]:
    def as_user(name: str, kind: int, request: Message | bytes, age: int = 0) -> Request:
        payload = request if isinstance(request, bytes) else request.SerializeToString(deterministic=True)
        return Command.AS_USER, wrap(Identity(name, machine.auth.revision - age), kind, payload)

    of, password = AUTH_COMMANDS, b64encode(b"hash").decode()
    yield of["AuthEnable"], b""
    for user, role in (("root", "root"), ("ann", "writer"), ("ann", "writer")):
        yield of["UserAdd"], rpc.AuthUserAddRequest(name=user, hashedPassword=password)
        yield of["RoleAdd"], rpc.AuthRoleAddRequest(name=role)
        yield of["UserGrantRole"], rpc.AuthUserGrantRoleRequest(user=user, role=role)
    permission = auth.Permission(permType=auth.Permission.READWRITE, key=b"a", range_end=b"c")
    yield of["RoleGrantPermission"], rpc.AuthRoleGrantPermissionRequest(name="writer", perm=permission)
    yield of["AuthEnable"], b""
    for age in (0, 1):
        yield of["Authenticate"], encode_authenticate("ann", machine.auth.revision - age, b"digest")
    if version >= LOGOUTS:
        yield Command.LOG_OUT, encode_logout(bytes(32), machine.applied_index)
    yield Command.PUT, rpc.PutRequest(key=b"a")
    yield _writes(machine, stock=GroupWrites(put={b"jam": b"8"}))  # the leader proposes it without a user
    last = machine.custom.last
    for revision in (0, machine.auth.revision - 1):
        yield Command.MACHINE_WRITES, msgspec.msgpack.encode(Writes((TERM, last[1] + 1), last, revision, {}))
    yield as_user("ann", Command.PUT, rpc.PutRequest(key=b"a"), age=1)
    for kind, request in _one_of_each(machine, version):
        yield as_user("ann", kind, request)
    yield from _workers(machine, version)
    put = rpc.PutRequest(key=b"a", lease=20)
    yield as_user("ann", Command.PUT, put)
    yield as_user("ann", Command.TXN, rpc.TxnRequest(success=[rpc.RequestOp(request_put=put)]))
    for user, lease in (("ann", 20), ("ann", 21), ("root", 20)):
        yield as_user(user, Command.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease))
    yield Command.LEASE_GRANT, rpc.LeaseGrantRequest(ID=20, TTL=60)
    revocation = rpc.AuthRoleRevokePermissionRequest(role="writer", key=b"a", range_end=b"c")
    for method, message in (
        ("AuthStatus", b""), ("RoleList", b""), ("UserGet", rpc.AuthUserGetRequest(name="ann")),
        ("RoleGet", rpc.AuthRoleGetRequest(role="writer")),
        ("UserChangePassword", rpc.AuthUserChangePasswordRequest(name="ann", hashedPassword="bmV3")),
        ("RoleRevokePermission", revocation),
        ("UserRevokeRole", rpc.AuthUserRevokeRoleRequest(name="ann", role="writer")),
        ("RoleDelete", rpc.AuthRoleDeleteRequest(role="writer")),
        ("UserDelete", rpc.AuthUserDeleteRequest(name="root")),
        ("UserDelete", rpc.AuthUserDeleteRequest(name="ann")), ("AuthDisable", b""),
    ):  # fmt: skip
        yield as_user("ann", of[method], message)
        yield as_user("root", of[method], message)
