"""The audit log of a simulated cluster: every path of a change, and what must never be in it."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from typing import Any

import pytest
import trio
from google.protobuf.message import Message

import tercet
from tercet.core.errors import OutcomeUnknown, TercetError
from tercet.core.machine import KNOWN_COMMANDS
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import lock_pb2, machines_pb2
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.services import METHODS
from tercet.jepsen_like.workloads.clients.v2 import V2Client
from tercet.net.client.rpc.client import RpcClient, open_client
from tercet.net.server.diagnostics import audit_queue
from tercet.net.server.diagnostics.audit import LINE_BYTES_MAX
from tercet.net.server.diagnostics.summary import (
    KEY_BYTES_MAX,
    READ_METHODS,
    UNAUDITED_COMMANDS,
    LoggedCommand,
    summarize_command,
)
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.telemetry.metrics import Sample
from tercet.net.world import DiskLogFile
from tercet.sim.cluster import Cluster
from tercet.sim.faults.context import cut
from tercet.sim.faults.operator import call_unary
from tercet.sim.world.world import SimWorld

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.sim.users import make_users, user
from tests.support.simulated_cluster import in_cluster

PATH = "/audit.log"
SECRET = "hunter2"
Line = dict[str, Any]

#: The methods that the audit log covers. Decide for each new method whether it belongs here.
AUDITED = {
    "etcdserverpb.KV": "Put DeleteRange Txn Compact",
    "etcdserverpb.Lease": "LeaseGrant LeaseRevoke",
    "etcdserverpb.Cluster": "MemberAdd MemberRemove MemberUpdate MemberPromote",
    "etcdserverpb.Maintenance": "Alarm Defragment Snapshot MoveLeader Downgrade",
    "etcdserverpb.Auth": "AuthEnable AuthDisable Authenticate UserAdd UserDelete UserChangePassword "
    "UserGrantRole UserRevokeRole RoleAdd RoleDelete RoleGrantPermission RoleRevokePermission",
    "v3lockpb.Lock": "Lock Unlock",
    "v3electionpb.Election": "Campaign Proclaim Resign",
    "tercetpb.Machines": "Call CallMany Subscription ChangeTimers ResetTime Export Manage",
}
AUDITED_PATHS = [f"/{service}/{name}" for service, names in AUDITED.items() for name in names.split()]


class Audit:
    """Reads the audit log of one member."""

    def __init__(self, sim: SimWorld, member: str = "n1") -> None:
        self._sim = sim
        self._member = member
        self._position = 0

    def text(self) -> bytes:
        """Return the whole file."""
        return self._sim.world_for(self._member).disk.read(PATH)

    async def new_lines(self) -> list[Line]:
        """Return the lines since the last call."""
        await self._sim.sleep(0.3)
        text = self.text()
        assert SECRET.encode() not in text
        lines = text[self._position :].splitlines()
        self._position = len(text)
        assert all(len(line) <= LINE_BYTES_MAX for line in lines)
        return [json.loads(line) for line in lines]


def audited(test: Callable[[SimWorld, RpcClient, Audit], Awaitable[None]], **options: Any) -> None:
    """Run a test with a client and the audit log of a single member."""

    async def run(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("app") as client:
            await test(sim, client, Audit(sim))

    in_cluster(run, members=1, audit_log=PATH, bcrypt_cost=4, **options)


def columns(lines: list[Line], *names: str) -> list[tuple[Any, ...]]:
    return [tuple(line.get(name) for name in names) for line in lines]


def put(key: bytes, lease: int = 0) -> rpc.RequestOp:
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=SECRET.encode(), lease=lease))


async def send(client: RpcClient, path: str, request: Message) -> None:
    """Make a call of any kind with one request, and read it to its end. Errors are ignored."""
    with suppress(TercetError):
        call = (await client.connection()).start(path)
        call.send(request.SerializeToString(), end=True)
        while await call.receive() is not None:
            pass


def test_every_method_and_command_is_audited_or_a_known_exception() -> None:
    assert sorted(METHODS) == sorted([*AUDITED_PATHS, *READ_METHODS])
    names = {
        summarize_command(LoggedCommand(kind, b"", "")).operation
        for kind in KNOWN_COMMANDS - UNAUDITED_COMMANDS
    }
    methods = {path.rpartition("/")[2] for path in AUDITED_PATHS}
    assert names - methods == {"LeaseExpire", "V2Write", "V2Expire"}


def test_every_audited_method_leaves_a_line_with_the_address_even_if_rejected() -> None:
    changes: dict[str, Message] = {
        "Txn": rpc.TxnRequest(success=[put(b"k")]),
        "Alarm": rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE),
        "Downgrade": rpc.DowngradeRequest(action=rpc.DowngradeRequest.CANCEL),
    }

    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        await make_users(client)
        await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        await audit.new_lines()
        for path in AUDITED_PATHS:
            name = path.rpartition("/")[2]
            await send(client, path, changes.get(name, METHODS[path].request()))
            line = (await audit.new_lines())[-1]
            assert line["operation"] == name
            assert line["result"] != "OK"
            assert line["address"].startswith("10.")

    audited(test)


def test_changes_name_their_user_and_reads_leave_no_line() -> None:
    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        await make_users(client)
        await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        assert (await audit.new_lines())[-3]["details"] == {
            "name": "a", "perm": {"permType": "READWRITE", "key": "a/", "range_end": "a0"},
        }  # fmt: skip
        async with user(sim, "app", "alice", *client.endpoints) as alice:
            await alice.log_in()
            await alice.put(b"a/1", SECRET.encode())
            await alice.put(b"a/2", SECRET.encode())
            await alice.get(b"a/1")
            await call_unary(alice, "KV/Txn", rpc.TxnRequest(compare=[rpc.Compare(key=b"a/1")]))
            await call_unary(alice, "Maintenance/Alarm", rpc.AlarmRequest())
            await call_unary(alice, "KV/DeleteRange", rpc.DeleteRangeRequest(key=b"a/", range_end=b"a0"))
            with pytest.raises(RpcError):
                await alice.put(b"b", SECRET.encode())
        async with user(sim, "app", "root", *client.endpoints) as root:
            await root.log_in()
            change = rpc.AuthUserChangePasswordRequest(name="root", password=SECRET)  # invalidates the token
            await call_unary(root, "Auth/UserChangePassword", change)
        lines = await audit.new_lines()
        deleted = {"key": "a/", "action": "delete", "range_end": "a0", "deleted": 2}
        assert columns(lines, "user", "operation", "keys", "revision", "result") == [
            ("alice", "Put", [{"key": "a/1", "action": "put"}], 2, "OK"),
            ("alice", "Put", [{"key": "a/2", "action": "put"}], 3, "OK"),
            ("alice", "DeleteRange", [deleted], 4, "OK"),
            ("alice", "Put", [{"key": "b", "action": "put"}], 4, "etcdserver: permission denied"),
            ("root", "UserChangePassword", [], 4, "OK"),
        ]  # fmt: skip
        assert lines[-1]["details"] == {"name": "root"}
        age = sim.world_for("n1").clock.wall() - datetime.fromisoformat(lines[-1]["time"]).timestamp()
        assert 0 < age < 1

    audited(test)


def test_rejected_logins_and_tokens_are_logged() -> None:
    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        await make_users(client)
        await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        await audit.new_lines()
        await send(
            client, "/etcdserverpb.Auth/Authenticate", rpc.AuthenticateRequest(name="root", password=SECRET)
        )
        call = (await client.connection()).start("/etcdserverpb.KV/Range", (("token", f"{SECRET}.1"),))
        call.send(rpc.RangeRequest(key=b"k").SerializeToString(), end=True)
        lines = await audit.new_lines()
        assert columns(lines, "user", "operation", "result") == [
            ("root", "Authenticate", "etcdserver: authentication failed, invalid user ID or password"),
            ("", "Authenticate", "etcdserver: invalid auth token"),
        ]
        assert lines[0]["address"] == lines[1]["address"] != ""

    audited(test)


def test_transaction_lists_only_the_writes_of_the_branches_that_ran() -> None:
    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        await client.put(b"old", b"")
        deletion = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=b"old"))
        nested = rpc.TxnRequest(success=[deletion], failure=[put(b"inner-skipped")])
        fails = rpc.Compare(key=b"old", target=rpc.Compare.VALUE, value=SECRET.encode())
        request = rpc.TxnRequest(
            compare=[fails],
            success=[put(b"skipped")],
            failure=[put(b"new"), rpc.RequestOp(request_txn=nested)],
        )
        await call_unary(client, "KV/Txn", request)
        line = (await audit.new_lines())[-1]
        assert line["keys"] == [
            {"key": "new", "action": "put"},
            {"key": "old", "action": "delete", "deleted": 1},
        ]
        assert line["details"] == {"succeeded": False}

    audited(test)


def test_revocation_and_expiry_list_every_key_in_lines_of_bounded_size() -> None:
    keys = [b"%03d" % number + b"\0" * 200 for number in range(100)]

    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        await call_unary(client, "Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=0xA, TTL=60))
        await call_unary(client, "Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=0xB, TTL=2))
        await call_unary(client, "KV/Txn", rpc.TxnRequest(success=[put(key, 0xA) for key in keys]))
        await client.put(b"short-lived", b"", lease=0xB)
        assert (await audit.new_lines())[-1]["details"] == {"lease": "b"}
        await call_unary(client, "Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=0xA))
        await sim.sleep(3)
        *parts, expiry = await audit.new_lines()
        assert columns(parts, "operation", "part") == [("LeaseRevoke", part) for part in (None, 2, 3, 4)]
        assert [key["key"].encode() for part in parts for key in part["keys"]] == keys
        assert columns([expiry], "operation", "address", "keys", "details") == [
            ("LeaseExpire", "", [{"key": "short-lived", "action": "delete", "deleted": 1}], {"ID": "b"})
        ]

    audited(test)


def test_binary_keys_are_exact_and_huge_keys_are_truncated() -> None:
    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        huge = b"\xff" + b"\1" * 100_000
        await client.put(b"a\xff\n", b"")
        await call_unary(client, "KV/DeleteRange", rpc.DeleteRangeRequest(key=huge, range_end=huge + b"z"))
        binary, truncated = [line["keys"][0] for line in await audit.new_lines()]
        assert (binary["key"], b64decode(binary["key_base64"])) == ("a\\xff\n", b"a\xff\n")
        assert b64decode(truncated["range_end_base64"]) == huge[:KEY_BYTES_MAX]
        assert (truncated["key_size"], truncated["range_end_size"]) == (100_001, 100_002)

    audited(test)


def test_lock_snapshot_gateway_and_v2_name_the_client() -> None:
    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        await call_unary(client, "Lease/LeaseGrant", rpc.LeaseGrantRequest(ID=7, TTL=60))
        await send(client, "/v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=b"l", lease=7))
        await send(client, "/etcdserverpb.Maintenance/Snapshot", rpc.SnapshotRequest())
        async with V2Client(sim.world_for("app"), "n1") as http:
            await http.request_path("POST", "/v3/kv/put", json.dumps({"key": b64encode(b"g").decode()}))
            await http.request_path("POST", "/v3/lease/revoke", '{"ID": 7}')
            await http.request("PUT", "/v", value=SECRET, ttl=1)
            await http.request("PUT", "/v", value="x", prevValue="y")
            await sim.sleep(2)
        *lines, expiry = await audit.new_lines()
        for line in lines:
            line["keys"] = [key["key"] for key in line["keys"]]
        assert columns(lines, "operation", "keys", "result") == [
            ("LeaseGrant", [], "OK"), ("Txn", ["l/7"], "OK"), ("Lock", [], "OK"), ("Snapshot", [], "OK"),
            ("Put", ["g"], "OK"), ("LeaseRevoke", ["l/7"], "OK"),
            ("V2Put", ["/v"], "OK"), ("V2Put", ["/v"], "Compare failed"),
        ]  # fmt: skip
        assert len({line["address"].rpartition(":")[0] for line in lines}) == 1
        assert (expiry["operation"], expiry["keys"]) == ("V2Expire", [{"key": "/v", "action": "delete"}])

    audited(test, enable_v2=True)


def test_v2_users_and_rejected_v2_requests_are_logged() -> None:
    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        async with V2Client(sim.world_for("app"), "n1") as http:
            await http.request_path(
                "PUT", "/v2/auth/users/root", json.dumps({"user": "root", "password": SECRET})
            )
            await http.request_path("PUT", "/v2/auth/enable")
            assert any(line["details"]["path"].endswith("/users/root") for line in await audit.new_lines())
            http.login = ("root", SECRET)
            await http.request("PUT", "/k", value="")
            http.login = ("root", "wrong")
            await http.request("DELETE", "/k")
        assert columns(await audit.new_lines(), "user", "operation", "result") == [
            ("root", "V2Put", "OK"),
            ("root", "Authenticate", "etcdserver: authentication failed, invalid user ID or password"),
            ("", "V2Delete", "401 Unauthorized"),
        ]
        assert b"$2" not in audit.text()  # the start of a bcrypt hash

    audited(test, enable_v2=True)


class Vault(tercet.StateMachine):
    """Quotes its argument in an error."""

    kept: str = ""

    @tercet.command
    def keep(self, text: str) -> None:
        """Store a text, once."""
        if self.kept:
            raise tercet.Rejected(f"{text} cannot replace {self.kept}")
        self.kept = text

    @tercet.query
    def read(self) -> str:
        """Return the text."""
        return self.kept


def test_commands_of_state_machines_are_logged_without_arguments_or_error_texts() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Vault.keep, SECRET)
            await db.call(Vault.read)
            with pytest.raises(tercet.Rejected):
                await db.call(Vault.keep, SECRET)
            # Without ``inline_failure``, the error is the status of the call.
            request = machines_pb2.CallRequest(
                machine=definition_of(Vault).name, method="keep", arguments=json.dumps({"text": SECRET})
            )
            with pytest.raises(TercetError, match=SECRET):
                await db._client.call("/tercetpb.Machines/Call", request, bytes)
        lines = await Audit(setting.sim).new_lines()
        assert [line["result"] for line in lines] == ["OK", "1 of 1 commands failed", "FAILED_PRECONDITION"]
        assert all("keep" in str(line["details"]) for line in lines)

    with_cluster(test, options={"machines": (definition_of(Vault),), "audit_log": PATH})


@pytest.mark.parametrize("field", ["calls", "calls_with_options"])
def test_batch_has_a_line_for_each_group_unless_it_is_rejected(field: str) -> None:
    async def test(setting: ClusterEnv) -> None:
        groups = [
            machines_pb2.Calls(machine="vault", method="keep", arguments=[json.dumps([SECRET])] * count)
            for count in range(1, 11)
        ]
        async with setting.connect() as db:
            await db.call(Vault.read)
            await trio.sleep(1)  # the leader activates the newest apply version
            queries = machines_pb2.Calls(machine="vault", method="read", arguments=["", ""])  # have no line
            await send(
                db._client, "/tercetpb.Machines/CallMany", machines_pb2.CallManyRequest(queries=queries)
            )
            for calls in (groups, groups * 100, []):
                await send(
                    db._client, "/tercetpb.Machines/CallMany", machines_pb2.CallManyRequest(**{field: calls})
                )
        *served, too_large, empty = await Audit(setting.sim).new_lines()
        assert [line["details"] for line in served] == [
            {"machine": "vault", "method": "keep", "commands": count} for count in range(1, 11)
        ]
        failures = [f"{count} of {count} commands failed" for count in range(2, 11)]
        assert [line["result"] for line in served] == ["OK", *failures]
        assert too_large["truncated"]
        assert too_large["result"] == empty["result"] == "INVALID_ARGUMENT"

    with_cluster(test, options={"machines": (definition_of(Vault),), "audit_log": PATH})


@pytest.mark.costly
def test_embedded_client_is_logged() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with tercet.member("embedded", audit_log=PATH) as db:
            await db.put("k", SECRET)
        lines = await Audit(setting.sim, "app").new_lines()
        assert columns(lines, "address", "operation") == [("embedded", "Put")]

    with_cluster(test)


@pytest.mark.costly
@pytest.mark.parametrize("ending", ["timeout", "crash"])
def test_change_is_logged_when_it_is_applied_after_its_request_has_ended(ending: str) -> None:
    async def test(sim: SimWorld, cluster: Cluster) -> None:
        leader = cluster.leader()
        follower = next(name for name in cluster.names if name != leader)
        others = [name for name in cluster.names if name != follower]
        async with cluster.client("app") as client:
            await make_users(client)
            await client.put(b"a/1", b"")
            await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        audit = Audit(sim, follower)
        login = ("alice", "alice's")
        async with open_client(sim.world_for("app"), [cluster.client_url(follower)], login=login) as alice:
            await alice.get(b"a/1")
            await audit.new_lines()
            heal = cut(sim.network.links(others, [follower]))  # it still forwards the proposal
            with pytest.raises(OutcomeUnknown):
                await alice.delete(b"a/1", timeout=0.3)
        await sim.sleep(0.3)
        if ending == "crash":
            sim.kill(follower)
            sim.restart(follower)
        heal()
        await sim.sleep(4)
        line = (await audit.new_lines())[-1]
        assert (line["user"], line["keys"][0]["deleted"], line["result"]) == ("alice", 1, "OK")
        assert bool(line["address"]) == (ending == "timeout")
        assert line.get("replayed", False) == (ending == "crash")

    in_cluster(test, audit_log=PATH, bcrypt_cost=4)


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["full", "stalled"])
def test_lines_that_a_failing_disk_loses_are_counted(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    healed = trio.Event()
    append = DiskLogFile.append

    async def failing_append(file: DiskLogFile, lines: bytes) -> None:
        if fault == "full" and not healed.is_set():
            raise OSError("no space left on device")
        await healed.wait()
        await append(file, lines)

    monkeypatch.setattr(DiskLogFile, "append", failing_append)  # the member's other files must still work
    monkeypatch.setattr(audit_queue, "UNWRITTEN_BYTES_MAX", 1000)

    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        for _ in range(20):
            await client.put(b"k", b"")
            await sim.sleep(0.1)
        healed.set()
        await sim.sleep(1)
        await client.put(b"k", b"")
        *kept, gap, last = await audit.new_lines()
        assert [line["revision"] for line in kept] == list(range(2, 2 + len(kept)))
        assert (gap["operation"], gap["dropped"], last["revision"]) == ("Dropped", 20 - len(kept), 22)
        probe: Any = sim.world_for("n1").probe
        samples = [sample for source in probe.sources for sample in source()]
        assert Sample("tercet_audit_lines_dropped_total", gap["dropped"]) in samples

    audited(test)


def test_rejected_request_has_one_short_line_that_marks_each_omission() -> None:
    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        long_puts = [put(b"%03d" % number + b"\1" * 4000, lease=1) for number in range(20)]
        # Validation rejects the duplicate keys. The others fail when they are applied, for their lease.
        for operations in (long_puts * 2, long_puts, [put(b"k")] * 2000, [put(b"k", lease=1)]):
            await send(client, "/etcdserverpb.KV/Txn", rpc.TxnRequest(success=operations))
        await send(client, "/etcdserverpb.Auth/UserDelete", rpc.AuthUserDeleteRequest(name="n" * 300))
        await send(client, "/etcdserverpb.Cluster/MemberAdd", rpc.MemberAddRequest(peerURLs=["u"] * 6))
        *txns, deletion, addition = await audit.new_lines()
        assert [line.get("truncated") for line in txns] == [True, True, True, None]
        assert all(line["keys"] for line in txns)
        assert deletion["details"] == {"name": "n" * 256 + "..."}
        assert addition["details"]["peerURLs"][-1] == "... 2 more"
        assert max(map(len, audit.text().splitlines())) < 1000

    audited(test)


@pytest.mark.costly
@pytest.mark.parametrize("limit", ["REJECTED_BURST_BYTES", "_REJECTED_HELD_BYTES_MAX"])
def test_anonymous_flood_is_counted_and_hides_no_user(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_queue, limit, 1000)

    async def test(sim: SimWorld, client: RpcClient, audit: Audit) -> None:
        await make_users(client)
        await call_unary(client, "Auth/AuthEnable", rpc.AuthEnableRequest())
        await audit.new_lines()
        async with user(sim, "app", "alice", *client.endpoints) as alice:
            await alice.log_in()
            for _ in range(20):
                await send(client, "/etcdserverpb.KV/Put", rpc.PutRequest(key=b"k"))
                await send(client, "/etcdserverpb.Auth/Authenticate", rpc.AuthenticateRequest(name="root"))
            await alice.put(b"a/1", b"")
            with pytest.raises(RpcError):
                await alice.put(b"b", b"")
        await sim.sleep(1.5)
        lines = await audit.new_lines()
        assert len(lines) < 25
        assert sum(line.get("dropped", 1) for line in lines) == 42
        assert [line["keys"][0]["key"] for line in lines if line["user"] == "alice"] == ["a/1", "b"]
        await send(client, "/etcdserverpb.KV/Put", rpc.PutRequest(key=b"k"))
        assert columns(await audit.new_lines(), "operation") == [("Put",)]

    audited(test)


def test_member_counts_the_omitted_requests_before_it_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_queue, "REJECTED_BURST_BYTES", 0)

    async def test(setting: ClusterEnv) -> None:
        async with tercet.member("embedded", audit_log=PATH) as db:
            await send(db._client, "/etcdserverpb.KV/Put", rpc.PutRequest())
        lines = await Audit(setting.sim, "app").new_lines()
        assert columns(lines, "operation", "dropped") == [("Dropped", 1)]

    with_cluster(test)
