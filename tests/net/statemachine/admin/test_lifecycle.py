"""Export, import, rename and delete on a simulated cluster, and the file format."""

from __future__ import annotations

import io
import json
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from msgspec.msgpack import encode

import tercet
from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.wire.proto import rpc_pb2
from tercet.core.wire.proto.machines_pb2 import (
    ExportResponse,
    MachineRow,
    ManageRequest,
    ManageResponse,
)
from tercet.net.common.user_files import open_text
from tercet.net.server.services.machine_export import export_messages
from tercet.net.statemachine.admin import export_file, lifecycle
from tercet.net.statemachine.admin.export_file import DamagedExport, ExportReader, ExportWriter
from tercet.net.statemachine.evolution.conversion import stamp_prefix
from tercet.net.statemachine.rows.layout import event_key
from tercet.net.statemachine.rows.table_keys import KeyCodec
from tercet.sim.faults.operator import call_unary
from tercet.sim.world import user_code

from tests.support.net.client.world import ClusterEnv, with_cluster
from tests.support.net.statemachine.harness import Harness
from tests.support.net.statemachine.operations import (
    export,
    importing,
    logged,
    options,
    rename,
    send,
    send_rows,
)
from tests.support.saved_files import READABLE


@dataclass
class Added:
    key: int


class Votes(tercet.StateMachine):
    total: int = 0
    fired: int = 0
    items: tercet.Table[int, str]

    @tercet.command
    def add(self, count: int) -> int:
        for _ in range(count):
            self.items[self.total] = "x"
            self.total += 1
        self.emit(Added(self.total))
        return self.total

    @tercet.command
    def schedule(self, seconds: float) -> None:
        self.set_timer("check", seconds, self.fire)

    @tercet.command
    def fire(self) -> None:
        self.fired += 1 if len(self.items) == self.total else 1000

    @tercet.query
    def counts(self) -> list[int]:
        return [self.total, len(self.items), self.fired]


class Ballots(Votes):
    pass


class Unrelated(tercet.StateMachine):
    total: str = ""


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifecycle, "ROWS_MAX", 5)


async def run(db: tercet.Client, request: ManageRequest) -> ManageResponse:
    while not (response := await send(db, request)).is_done:
        pass
    return response


def delete(name: str, number: int = 2) -> ManageRequest:
    return ManageRequest(kind="DELETE", id=number, machine=name)


@pytest.mark.costly
@pytest.mark.parametrize("seed", [1, 2])
def test_rename_survives_the_leader_and_the_client_and_no_call_or_timer_sees_a_part(seed: int) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect(timeout=30) as db:
            await db.call(Votes.add, 300)
            await db.call(Votes.schedule, 0.5)
            assert await db.call(Ballots.counts) == [0, 0, 0]
            assert not (await send(db, rename("votes", "ballots"))).is_done
            while (await send(db, rename("votes", "ballots"))).rows_stored == 0:
                pass
            with pytest.raises(tercet.Rejected, match="ballots is receiving the state of votes"):
                await db.call(Ballots.counts)
            leader = setting.cluster.leader()
            assert leader is not None
            setting.sim.crash(leader)
            await trio.sleep(8)
            assert await db.call(Ballots.counts) == [300, 300, 1]
            for call in (db.call(Votes.add, 1), db.call(Votes.counts), anext(db.subscribe(Votes, Added))):
                with pytest.raises(tercet.Rejected, match="votes was renamed to ballots"):
                    await call
            assert (await send(db, rename("votes", "ballots"))).is_done  # a late retry
            await run(db, rename("ballots", "votes", 7))
            assert await db.call(Votes.add, 1) == 301
        for host in {"n1", "n2", "n3"} - {leader}:
            fields = next(logged(setting, host, "renaming a state machine"))[1]
            assert (fields["machine"], fields["former-name"]) == ("ballots", "votes")

    with_cluster(test, members=3, seed=seed, options=options(Votes, Ballots))


def test_export_is_one_state_while_calls_continue_and_an_interrupted_import_resumes() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db, trio.open_nursery() as nursery:

            async def keep_adding() -> None:
                while True:
                    await db.call(Votes.add, 1)

            await db.call(Votes.add, 3000)
            nursery.start_soon(keep_adding)
            _, rows = await export(db, "votes")
            nursery.cancel_scope.cancel()
            total = next(row.value for row in rows if (row.group, row.key) == ("", b"total"))
            assert total == encode(sum(row.group == ".items" for row in rows))
        async with setting.connect() as db:
            await db.call(Ballots.add, 20)
            await db.call(Ballots.schedule, 3600)
            first, rows = await export(db, "ballots")
            await db.call(Ballots.add, 7)
            with pytest.raises(tercet.Rejected, match=r"already has data.*--replace"):
                await send(db, importing(first, "ballots"))
            interrupted = importing(first, "ballots", replace=True)
            await send_rows(db, interrupted, rows[:10])
            for call in (db.call(Ballots.add, 1), db.call(Ballots.counts), export(db, "ballots")):
                with pytest.raises(tercet.Rejected, match=r"is being imported.*machine delete ballots"):
                    await call
            with pytest.raises(tercet.Rejected, match="is being imported"):
                await send(db, importing(first, "ballots", 4, checksum="another file"))
            resumed = importing(first, "ballots", 5)
            assert (await send(db, resumed)).rows_stored == 10
            with pytest.raises(tercet.Rejected, match="taken over"):
                await send(db, interrupted)
            assert (await send_rows(db, resumed, rows)).is_done
            assert await export(db, "ballots") == (first, rows)
            assert await db.call(Ballots.add, 1) == 21

    with_cluster(test, options=options(Votes, Ballots))


def test_state_that_would_be_lost_or_unreadable_is_refused_and_nothing_changes() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Votes.add, 2)
            await db.call(Ballots.schedule, 3600)  # its fields still have their initial values
            first, _ = await export(db, "votes")
            for request, text in (
                (rename("votes", "ballots"), "ballots already has data"),
                (rename("votes", "unrelated"), "cannot read this state.*total"),
                (importing(first, "unrelated", replace=True), "cannot read this state"),
                (importing(first, "other", schema=b"\x01"), "schema is not valid"),
                (importing(first, "other", size=1 << 30), "exceed the free database space"),
                (rename("votes", "votes"), "must differ"),
                (rename("votes", "a.b"), "not a valid state machine name"),
                (delete("vote"), "available: ballots, unrelated, votes"),
            ):
                with pytest.raises(tercet.Rejected, match=text):
                    await send(db, request)
            assert await db.call(Votes.counts) == [2, 2, 0]
            await send(db, request := importing(first, "other"))
            for row in (
                MachineRow(group="x", key=b"k"),  # would belong to the state machine "otherx"
                MachineRow(group="/timers", key=b"k", value=b"\x01"),
                MachineRow(group=".items", key=b"k"),
                MachineRow(key=b"k" * 500),
                MachineRow(group="/key-users", key=bytes(16), value=b"\x01"),
                MachineRow(group="/key-users", key=bytes(16), value=encode([2, 2, 1, 0])),
                MachineRow(group="/key-users", key=bytes(16), value=encode([0, 0, 1 << 62, 0])),
                MachineRow(group="/keys", key=bytes(24), value=b"\x01"),
                MachineRow(group="/keys", key=bytes(24), value=encode([bytes(16), 0.0, "add", b"", b"\xff"])),
            ):
                del request.rows[:]
                request.rows.append(row)
                with pytest.raises(RpcError) as raised:
                    await send(db, request)
                assert raised.value.code == Status.INVALID_ARGUMENT

    with_cluster(test, options=options(Votes, Ballots, Unrelated, quota_backend_bytes=100 << 20))


def test_import_that_lacks_the_record_of_an_idempotency_key_does_not_stop_the_leader() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Votes.add, 1, idempotency_key="first")
            first, rows = await export(db, "votes")
            await send_rows(db, importing(first, "intact", 4), rows)
            incomplete = [row for row in rows if row.group != "/keys"]
            assert len(incomplete) == len(rows) - 1
            await send_rows(db, importing(first, "ballots", row_count=len(incomplete)), incomplete)
            await trio.sleep(2)  # the next command also expires keys
            assert await db.call(Ballots.add, 1, idempotency_key="second") == 2
            with pytest.raises(tercet.SessionExpired, match="no longer stored"):
                await db.call(Ballots.add, 1, idempotency_key="first")
            assert await db.call(Ballots.counts) == [2, 2, 0]

    with_cluster(test, options=options(Votes, Ballots))


def test_delete_works_in_a_full_database_and_a_deployed_class_starts_again() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Votes.add, 50)
            first, rows = await export(db, "votes")
            await send_rows(db, unfinished := importing(first, "copy"), rows[:5])
            alarm = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
            await call_unary(db._client, "Maintenance/Alarm", alarm)
            with pytest.raises(tercet.DatabaseFull):
                await send_rows(db, unfinished, rows)
            assert not (await run(db, delete("copy", 8))).members
            assert len((await run(db, delete("votes"))).members) == 1
            assert await db.call(Votes.counts) == [0, 0, 0]
            assert {row.group for row in (await export(db, "votes"))[1]} == {""}

    with_cluster(test, options=options(Votes))


def test_command_that_the_alarm_has_rejected_does_not_raise_it_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The operator disarms the alarm while the command runs."""

    async def add_in_vain(db: tercet.Client) -> None:
        with pytest.raises(tercet.DatabaseFull):
            await db.call(Votes.add, 50)

    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Votes.add, 1)
            alarm = rpc_pb2.AlarmRequest(action="ACTIVATE", memberID=1, alarm="NOSPACE")
            await call_unary(db._client, "Maintenance/Alarm", alarm)
            monkeypatch.setattr(user_code, "_SLOW_RATE", 1)
            monkeypatch.setattr(user_code, "_STOP_SECONDS", (0.4,))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(add_in_vain, db)
                await trio.sleep(0.2)
                alarm.action = rpc_pb2.AlarmRequest.DEACTIVATE
                await call_unary(db._client, "Maintenance/Alarm", alarm)
            assert await db.call(Votes.add, 1) == 2

    with_cluster(test, options=options(Votes))


def test_target_with_only_a_subscription_is_overwritten_and_timers_keep_their_wall_time() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Votes.schedule, 100)
            first, rows = await export(db, "votes")
            with trio.move_on_after(1):
                async with db.subscribe(Ballots, Added, name="mailer") as events:
                    await anext(events)
            assert "/subscriptions" in {row.group for row in (await export(db, "ballots"))[1]}
            # In a cluster whose time was set back by 90 s, the same row is due 90 s earlier in Unix time.
            await send_rows(db, importing(first, "ballots", time_shift=90), rows)
            assert await db.call(Ballots.counts) == [0, 0, 0]
            await trio.sleep(15)
            assert (await db.call(Ballots.counts), await db.call(Votes.counts)) == ([0, 0, 1], [0, 0, 0])

    with_cluster(test, options=options(Votes, Ballots))


@pytest.mark.parametrize("is_import", [True, False])
def test_subscriber_from_before_an_import_or_a_deletion_skips_no_event_silently(is_import: bool) -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Votes.counts)
            await trio.sleep(1)  # the newest apply version becomes active
            first, rows = await export(db, "votes")
            async with db.subscribe(Votes, Added) as used, db.subscribe(Votes, Added) as unused:
                await db.call(Votes.add, 1)
                assert await anext(used) == (1, Added(1))
                if is_import:
                    await send_rows(db, importing(first, "votes", replace=True), rows)
                else:
                    await run(db, delete("votes"))
                await db.call(Votes.add, 2)
                await db.call(Votes.add, 3)
                with pytest.raises(tercet.EventsLost, match="imported or deleted"):
                    await anext(used)
                assert await anext(unused) == (3, Added(2))
                with pytest.raises(tercet.EventsLost, match="votes has no event 1:"):
                    await anext(db.subscribe(Votes, Added, since=used.position))

    with_cluster(test, options=options(Votes))


def test_deletion_leaves_a_gap_between_events_and_an_import_rejects_a_false_one() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Votes.add, 1)
            first, rows = await export(db, "votes")
            await run(db, delete("votes"))
            await db.call(Votes.add, 1)
            number, _ = await anext(db.subscribe(Votes, Added, since=0))
            assert number == 3

            rows.append(MachineRow(group="/event-gaps", key=event_key(1), value=encode(0)))
            first.row_count += 1
            with pytest.raises(tercet.Rejected, match="not a gap"):
                await send_rows(db, importing(first, "copy"), rows)

    with_cluster(test, options=options(Votes))


def test_consumer_from_before_an_import_cannot_acknowledge_the_new_events_with_its_numbers() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            async with db.subscribe(Votes, Added, name="mailer") as events:
                first, rows = await export(db, "votes")
                await db.call(Votes.add, 1)
                assert await anext(events) == (1, Added(1))
                await send_rows(db, importing(first, "votes", replace=True), rows)
                await db.call(Votes.add, 2)
                with pytest.raises(tercet.Conflict, match="lost its turn"):
                    await events.acknowledge(1)
            async with db.subscribe(Votes, Added, name="mailer") as other:
                assert await anext(other) == (3, Added(2))  # after the gap that the import has left
                await other.acknowledge(3)
            await db.call(Votes.add, 3)
            async with events:  # its next turn has a position in the imported state
                assert await anext(events) == (4, Added(5))
            assert await anext(db.subscribe(Votes, Added, since=3)) == (4, Added(5))

    with_cluster(test, options=options(Votes))


def test_members_without_any_class_import_warn_and_delete() -> None:
    async def test(setting: ClusterEnv) -> None:
        first = next(export_messages(Harness(Votes).member.custom.groups, "votes"))
        first.row_count = 12
        rows = [MachineRow(key=b"%02d" % number, value=b"\x01") for number in range(12)]
        async with setting.connect() as db:
            await send_rows(db, importing(first, "votes"), rows)
            await run(db, rename("votes", "ballots"))
            assert await export(db, "ballots") == (first, rows)
            await run(db, delete("ballots"))
            with pytest.raises(tercet.Rejected, match="available: none"):
                await export(db, "ballots")
        for host in ("n1", "n2", "n3"):
            assert [one["machine"] for _, one in logged(setting, host, "no class")] == ["votes", "ballots"]

    with_cluster(test, members=3)


def test_export_and_manage_require_the_root_role_and_the_log_names_the_user() -> None:
    async def test(setting: ClusterEnv) -> None:
        async with setting.connect() as db:
            await db.call(Votes.add, 1)
            for method, request in (
                ("UserAdd", rpc_pb2.AuthUserAddRequest(name="root", password="p")),
                ("UserAdd", rpc_pb2.AuthUserAddRequest(name="ann", password="p")),
                ("UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")),
                ("AuthEnable", rpc_pb2.AuthEnableRequest()),
            ):
                await call_unary(db._client, f"Auth/{method}", request)
        async with setting.connect(user="ann", password="p") as db:
            for call in (send(db, delete("votes")), export(db, "votes")):
                with pytest.raises(TercetError, match="permission denied"):
                    await call
        async with setting.connect(user="root", password="p") as db:
            await run(db, delete("votes"))
        assert next(logged(setting, "n1", "deleting a state machine"))[1]["requested-by"] == "root"

    with_cluster(test, options=options(Votes))


# ---- the file


def written(rows: list[MachineRow]) -> bytes:
    writer = ExportWriter("votes")
    responses = ExportResponse(schema=b"\x92\x01\x80", row_count=len(rows)), ExportResponse(rows=rows)
    return b"".join([*(writer.add(one) for one in responses if one.ByteSize()), writer.finish()])


def read(data: bytes) -> list[MachineRow]:
    rows = ExportReader(io.StringIO(data.decode())).rows()
    return [MachineRow(group=group, key=key, value=value) for group, key, value in rows]


_SCALARS = st.none() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text() | st.binary()
_VALUES = st.recursive(
    _SCALARS | st.just(datetime(2030, 1, 2, tzinfo=UTC)),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text() | st.integers(0, 9), inner),
    max_leaves=6,
)
_TABLE_KEYS = st.one_of(
    st.text().map(KeyCodec(str, "").encode_for_lookup),
    st.integers(-9, 9).map(KeyCodec(int, "").encode_for_lookup),
    st.tuples(st.binary(), st.booleans()).map(KeyCodec(tuple[bytes, bool], "").encode_for_lookup),
)


@pytest.mark.costly
@given(
    st.tuples(st.just(".items"), _TABLE_KEYS)
    | st.tuples(st.sampled_from(["", "/events", "/other"]), st.binary(max_size=9)),
    _VALUES.map(encode) | st.binary(max_size=12) | st.binary(max_size=8).map(b"\xc1".__add__),
)
def test_file_is_json_lines_and_round_trips_any_row_exactly(place: tuple[str, bytes], value: bytes) -> None:
    rows = [MachineRow(group=place[0], key=place[1], value=value)]
    assert read(written(rows)) == rows
    assert [type(json.loads(line)) for line in written(rows).splitlines()] == [dict] * 3


def test_file_shows_long_values_completely_and_plain_rows_without_base64() -> None:
    long = [b"\x00", *range(50_000)]
    rows = [
        MachineRow(group=".items", key=KeyCodec(str, "").encode_for_lookup("ann"), value=encode({"n": 1})),
        MachineRow(key=b"long", value=encode(long)),
        MachineRow(key=b"converted", value=stamp_prefix(2) + encode([5])),
    ]
    lines = [json.loads(line) for line in written(rows).splitlines()]
    assert lines[1] == {"group": ".items", "key": "ann", "value": {"n": 1}}
    assert lines[2]["value"] == ["AA==", *long[1:]]
    assert lines[3] == {"group": "", "key": "converted", "value": [5], "stamp": 2}


def test_file_that_is_truncated_changed_or_extended_anywhere_is_rejected() -> None:
    data = written([MachineRow(key=b"a", value=b"\x01"), MachineRow(key=b"b", value=encode(b"x"))])
    changed = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    truncated = [data[:at] for at in range(len(data.rstrip()))]
    for damaged in (*truncated, *changed, data + b"\n0", data + data):
        with pytest.raises(DamagedExport):
            read(damaged)


@pytest.mark.parametrize("form", READABLE)
def test_file_that_an_editor_has_saved_has_the_same_rows_and_checksum(tmp_path: Path, form: str) -> None:
    rows = [MachineRow(key=b" a\r\n", value=encode("\ufeff \r\n\u2028\x85 "))]
    data = written(rows)
    (tmp_path / "export").write_bytes(READABLE[form](data))
    with open_text(tmp_path / "export") as file:
        reader = ExportReader(file)
        assert list(reader.rows()) == [("", rows[0].key, rows[0].value)]
    assert reader.checksum == json.loads(data.splitlines()[-1])["sha256"]


def test_error_names_what_is_wrong_with_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export_file, "_LINE_CHARACTERS_MAX", 200)
    data = written([MachineRow(key=b"a", value=encode("b c"))])
    for damaged, cause in (
        (b"\n", "it is empty"),
        (b"name,count\n", "it starts with 'name,count', not with the header"),
        (data[:-5], "it is truncated in line 3"),
        (data.replace(b"b c", b"b  c"), "checksum does not match"),
        (data.replace(b"b c", b"b" * 200), "line 2 is too long"),
    ):
        with pytest.raises(DamagedExport, match=cause):
            read(damaged)
