"""Membership commands: add, remove, promote, update and publish, with etcd's errors."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from tercet.core import rpc_errors
from tercet.core.apply_version import REMOVAL_REASONS
from tercet.core.errors import Corruption
from tercet.core.machine import ApplyResult, Command, Machine, encode_command
from tercet.core.members import (
    MemberCommand,
    Members,
    MemberView,
    RemovalReason,
    added_member,
    added_member_id,
    bootstrap_entries,
    conditional_change,
    conf_change,
    initial_voters,
)
from tercet.core.raft.types import Change, ChangeKind, ConfChange, Entry, EntryKind, encode_conf_change
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import internal_pb2 as internal
from tercet.core.wire.proto import rpc_pb2 as rpc

from tests.support.core.restart import restarted

FIRST = ((1, "a", ("http://a:2380",)), (2, "b", ("http://b:2380",)), (3, "c", ("http://c:2380",)))


def cluster(rows: Iterable[tuple[int, str, tuple[str, ...]]] = FIRST) -> Machine:
    machine = Machine()
    for entry in bootstrap_entries(rows):
        assert machine.apply(entry).error is None
    return machine


def change(machine: Machine, command: MemberCommand, payload: bytes) -> ApplyResult:
    data = encode_conf_change(conf_change(command, payload, encode_command(Command(command), 1, 7, b"")))
    return machine.apply(Entry(2, machine.applied_index + 1, data, EntryKind.CONF_CHANGE))


def add(machine: Machine, member_id: int, url: str, *, learner: bool = False) -> ApplyResult:
    member = rpc.Member(ID=member_id, peerURLs=[url], isLearner=learner)
    return change(machine, MemberCommand.ADD, member.SerializeToString())


@pytest.mark.parametrize(("learner", "kind"), [(False, ChangeKind.ADD_VOTER), (True, ChangeKind.ADD_LEARNER)])
def test_add_maps_to_a_voter_or_learner_conf_change(learner: bool, kind: ChangeKind) -> None:
    payload = rpc.Member(ID=9, isLearner=learner).SerializeToString()
    assert conf_change(MemberCommand.ADD, payload, b"").changes == (Change(kind, 9),)


def test_learner_limit_is_taken_from_the_add_request() -> None:
    """All members must decide the same way, regardless of their flags. Older entries imply a limit of 1."""
    machine = cluster()

    def join(member_id: int, max_learners: int) -> RpcError | None:
        member = rpc.Member(ID=member_id, peerURLs=[f"http://{member_id}:2380"], isLearner=True)
        return change(machine, MemberCommand.ADD, added_member(member, max_learners)).error

    assert add(machine, 4, "http://d:2380", learner=True).error is None
    assert add(machine, 5, "http://e:2380", learner=True).error == rpc_errors.TOO_MANY_LEARNERS
    assert join(5, 1) == rpc_errors.TOO_MANY_LEARNERS
    assert join(5, 2) is None
    assert join(6, 2) == rpc_errors.TOO_MANY_LEARNERS
    assert join(6, 3) is None
    assert [member.id for member in machine.members.all() if member.is_learner] == [4, 5, 6]


def remove(machine: Machine, member_id: int) -> ApplyResult:
    payload = rpc.MemberRemoveRequest(ID=member_id).SerializeToString()
    return change(machine, MemberCommand.REMOVE, payload)


def promote(machine: Machine, member_id: int) -> ApplyResult:
    payload = rpc.MemberPromoteRequest(ID=member_id).SerializeToString()
    return change(machine, MemberCommand.PROMOTE, payload)


def update(machine: Machine, member_id: int, *urls: str) -> ApplyResult:
    payload = rpc.MemberUpdateRequest(ID=member_id, peerURLs=urls).SerializeToString()
    data = encode_command(Command.MEMBER_UPDATE, 1, 7, payload)
    return machine.apply(Entry(2, machine.applied_index + 1, data))


def ids(machine: Machine) -> list[int]:
    return [member.id for member in machine.members.all()]


def test_bootstrap_entries_are_independent_of_flag_order() -> None:
    assert bootstrap_entries(FIRST) == bootstrap_entries(reversed(FIRST))
    assert [(entry.term, entry.index) for entry in bootstrap_entries(FIRST)] == [(1, 1), (1, 2), (1, 3)]
    assert cluster().members.get(2) == MemberView(2, "b", ("http://b:2380",))


def test_initial_voters_exclude_later_changes() -> None:
    entries = bootstrap_entries(FIRST)
    later = Entry(2, 4, encode_conf_change(ConfChange((Change(ChangeKind.ADD_VOTER, 9),))), 1)
    assert initial_voters((*entries, later)) == (1, 2, 3)
    assert initial_voters(entries[1:]) == () == initial_voters(())


@pytest.mark.parametrize(("term", "kind", "header"), [
    (2, EntryKind.CONF_CHANGE, (0, 0)), (1, EntryKind.NORMAL, (0, 0)),
    (1, EntryKind.CONF_CHANGE, (1, 0)), (1, EntryKind.CONF_CHANGE, (0, 7)),
])  # fmt: skip
def test_only_bootstrap_entries_define_initial_voters(
    term: int, kind: EntryKind, header: tuple[int, int]
) -> None:
    """A bootstrap entry has term 1 and no proposing member."""
    payload = rpc.Member(ID=9).SerializeToString()
    change = conf_change(MemberCommand.ADD, payload, encode_command(Command.MEMBER_ADD, *header, b""))
    later = Entry(term, 4, encode_conf_change(change), kind)
    assert initial_voters((*bootstrap_entries(FIRST), later)) == (1, 2, 3)
    first = conf_change(MemberCommand.ADD, payload, encode_command(Command.MEMBER_ADD, 0, 0, b""))
    fourth = Entry(1, 4, encode_conf_change(first), EntryKind.CONF_CHANGE)
    assert initial_voters((*bootstrap_entries(FIRST), fourth)) == (1, 2, 3, 9)


def test_added_member_is_listed_without_a_name() -> None:
    machine = cluster()
    outcome = add(machine, 9, "http://d:2380")
    assert (outcome.member, outcome.sequence, outcome.error) == (1, 7, None)
    response = rpc.MemberAddResponse.FromString(outcome.body)
    assert (response.member.ID, list(response.member.peerURLs), response.member.name) == (
        9,
        ["http://d:2380"],
        "",
    )
    assert [member.ID for member in response.members] == ids(machine) == [1, 2, 3, 9]
    added = machine.members.get(9)
    assert added is not None and not added.is_started


def test_removed_id_cannot_be_reused() -> None:
    machine = cluster()
    assert remove(machine, 2).error is None
    assert ids(machine) == [1, 3] and list(machine.members.removed) == [2]
    assert add(machine, 2, "http://new:2380").error == rpc_errors.MEMBER_NOT_FOUND
    assert remove(machine, 2).error == rpc_errors.MEMBER_NOT_FOUND


@pytest.mark.parametrize(
    ("outcome", "error"),
    [
        (lambda m: add(m, 1, "http://x:2380"), rpc_errors.MEMBER_EXISTS),
        (lambda m: add(m, 9, "http://c:2380"), rpc_errors.PEER_URL_EXISTS),
        (lambda m: remove(m, 9), rpc_errors.MEMBER_NOT_FOUND),
        (lambda m: promote(m, 9), rpc_errors.MEMBER_NOT_FOUND),
        (lambda m: promote(m, 1), rpc_errors.MEMBER_NOT_LEARNER),
        (lambda m: update(m, 9, "http://x:2380"), rpc_errors.MEMBER_NOT_FOUND),
        (lambda m: update(m, 1, "http://b:2380"), rpc_errors.PEER_URL_EXISTS),
    ],
)
def test_invalid_change_is_rejected_and_changes_nothing(outcome: object, error: RpcError) -> None:
    machine = cluster()
    before = machine.members.dump()
    assert callable(outcome) and outcome(machine).error == error
    assert machine.members.dump() == before


def test_promoting_the_learner_allows_adding_another() -> None:
    machine = cluster()
    assert add(machine, 8, "http://d:2380", learner=True).error is None
    assert [member.id for member in machine.members.voters()] == [1, 2, 3]
    assert add(machine, 9, "http://e:2380", learner=True).error == rpc_errors.TOO_MANY_LEARNERS
    assert add(machine, 7, "http://f:2380").error is None, "a voter does not count as a learner"
    assert promote(machine, 8).error is None
    assert add(machine, 9, "http://e:2380", learner=True).error is None
    assert [member.id for member in machine.members.voters()] == [1, 2, 3, 7, 8]


def test_update_accepts_the_members_own_urls() -> None:
    machine = cluster()
    assert update(machine, 1, "http://a:2380").error is None
    assert update(machine, 1, "http://a:1", "http://a:2").error is None
    moved = machine.members.get(1)
    assert moved is not None and moved.peer_urls == ("http://a:1", "http://a:2")


def test_published_attributes_are_ignored_for_a_removed_member() -> None:
    machine = cluster()
    remove(machine, 3)
    for member_id in (1, 3):
        attributes = internal.MemberAttributes(member_id=member_id, name="new", client_urls=["http://c"])
        data = encode_command(Command.MEMBER_ATTRIBUTES, member_id, 1, attributes.SerializeToString())
        assert machine.apply(Entry(2, machine.applied_index + 1, data)).error is None
    assert machine.members.get(1) == MemberView(1, "new", ("http://a:2380",), ("http://c",))
    assert machine.members.get(3) is None


def test_members_survive_snapshots_and_backend_rows() -> None:
    rows: dict[tuple[str, bytes], bytes | None] = {}

    def note(bucket: str, key: bytes, value: bytes | None) -> None:
        rows[bucket, key] = value

    members = Members(note)
    handlers = members.handlers()
    for member_id, name, urls in FIRST:
        message = rpc.Member(ID=member_id, name=name, peerURLs=urls)
        handlers[MemberCommand.ADD](message.SerializeToString())
    handlers[MemberCommand.REMOVE](rpc.MemberRemoveRequest(ID=2).SerializeToString())
    again = Members()
    for (bucket, key), value in rows.items():
        if value is not None:
            again.loaders()[bucket](key, value)
    assert again.dump() == members.dump()

    machine = cluster()
    remove(machine, 2)
    add(machine, 9, "http://d:2380", learner=True)
    assert restarted(machine).members.dump() == machine.members.dump()


def test_version_increases_only_on_successful_changes() -> None:
    machine = cluster()
    versions = [machine.members.version]
    add(machine, 9, "http://d:2380")
    for _ in range(2):
        versions.append(machine.members.version)
        remove(machine, 9)
    versions.append(machine.members.version)
    assert versions[0] < versions[1] < versions[2] == versions[3]


def test_conf_change_without_a_command_is_a_no_op() -> None:
    machine = cluster()
    for data in (b"", encode_conf_change(ConfChange())):
        outcome = machine.apply(Entry(2, machine.applied_index + 1, data, EntryKind.CONF_CHANGE))
        assert (outcome.member, outcome.sequence, outcome.error) == (0, 0, None)


def test_undecodable_conf_change_raises_corruption() -> None:
    with pytest.raises(Corruption, match="entry 1 is not a valid configuration change"):
        Machine().apply(Entry(1, 1, b"\xc1", EntryKind.CONF_CHANGE))


def test_member_id_depends_on_urls_and_time_but_not_url_order() -> None:
    one = added_member_id(["http://a:1", "http://b:1"], 1_700_000_000)
    assert one == added_member_id(["http://b:1", "http://a:1"], 1_700_000_000)
    assert one != added_member_id(["http://a:1", "http://b:1"], 1_700_000_001)
    assert 0 < one < 1 << 64


@pytest.mark.parametrize("is_repair", [False, True])
@pytest.mark.parametrize("version", [REMOVAL_REASONS - 1, REMOVAL_REASONS])
def test_removal_stores_its_reason_once_the_apply_version_is_active(version: int, is_repair: bool) -> None:
    machine = cluster()
    machine.apply_version.adopt(version, "the test")
    members = machine.members
    payload = conditional_change(
        MemberCommand.REMOVE, members.all()[1], members.digest(), is_repair=is_repair
    )
    members.handlers()[MemberCommand.REMOVE](payload)
    reason = RemovalReason.REPAIR if is_repair else RemovalReason.OTHER
    expected = {2: reason} if version >= REMOVAL_REASONS else {}
    assert members.removal_reasons == restarted(machine).members.removal_reasons == expected
