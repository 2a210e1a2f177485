"""The corruption check: members compare hashes of their replicated state.

Keys are compared by revision, with etcd's hash (the peer call ``hashkv``). Only hashes of the same revision
and compaction are comparable. All other state is compared at the index of a ``CAPTURE_STATE`` entry, one
component at a time (the peer call ``hashstate``; see ``core.state_hash``).

A majority of the voters decides which hash is correct, so a corrupt leader cannot accuse the others. Learners
are compared but do not count toward the majority. A member that reports a revision or compaction that the
leader has not seen differs too. A member that does not respond is not compared.

The periodic check raises the CORRUPT alarm for each member that differs from the majority. If members differ
and there is no majority, it raises the alarm for member 0, the whole cluster, as etcd's compaction hash check
does. The initial check stops the starting member if it differs from the majority.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import Final, TypeAlias, TypeVar

import msgspec
import trio

from tercet.core import rpc_errors
from tercet.core.errors import InconsistentData
from tercet.core.machine import Alarm, Command, Machine
from tercet.core.mvcc.hashing import hash_in_pages
from tercet.core.mvcc.incremental import Steps
from tercet.core.rpc_errors import RpcError, Status
from tercet.core.state_hash import Capture, ComponentHash, hash_capture
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.node.future import wait_for
from tercet.net.node.node import Node
from tercet.net.node.peer_calls import PeerCalls

from ..node.cooperative import restarting
from ..world import World

__all__ = ["DEFAULT_SECONDS", "PAUSE_FACTOR", "CorruptionCheck", "dissenters"]

T = TypeVar("T")

#: The default interval of the periodic check on a member that has state machines.
DEFAULT_SECONDS: Final = 10.0  # Fixed: only schedules background work.
#: The default interval grows to this multiple of the time that the leader spent hashing in the last check.
PAUSE_FACTOR: Final = 20

_METHOD = "hashkv"
_STATE_METHOD = "hashstate"
_KEYS = "keys"  # the component that ``hashkv`` covers
_CATCH_UP_TIMEOUTS = 5  # peer timeouts for a lagging member to apply the entry that captures its state
# Fixed: the time to hash tens of millions of rows. A call also gets the time to reach the member.
_STATE_HASH_SECONDS = 300.0
_KEY_HASH_SECONDS = 30.0  # Fixed: likewise, for millions of records
_POLL_SECONDS = 0.05  # Fixed: only the interval of a poll.
_AHEAD = -1  # placeholder hash: the member reports a revision that the leader has not seen
_MAJORITY_TIMEOUTS = 10  # peer timeouts for which the initial check waits for a majority if hashes differ


class _Hash(msgspec.Struct, frozen=True, array_like=True):
    """A member's response to ``hashkv``."""

    revision: int  # the store's current revision
    compacted: int
    hash: int


class _Comparison(msgspec.Struct, frozen=True):
    """Comparable hashes of one component."""

    component: str
    position: str  # for the log, such as "revision 7"
    hashes: dict[int, int]  # by member ID


_StateHashes: TypeAlias = dict[str, ComponentHash]


def _hash_history(machine: Machine, revision: int) -> Steps[_Hash]:
    store = machine.store
    newest = store.revision
    compacted = store.compacted
    if revision > newest:
        raise rpc_errors.FUTURE_REVISION.with_traceback(None)
    if 0 < revision < max(compacted, 1):
        raise rpc_errors.COMPACTED.with_traceback(None)
    return _Hash(newest, compacted, (yield from hash_in_pages(store, revision or newest)))


class CorruptionCheck:
    """The corruption checks of one member, and its responses to the checks of other members.

    Args:
        seconds: Interval of the periodic check, which only the leader runs. 0 turns it off. None selects
            ``DEFAULT_SECONDS``, or more if hashing takes long, and adds one check after each restart.
        compaction_seconds: Interval of the compaction hash check. 0 turns it off.
        peer_timeout: See ``MemberConfig.peer_timeout``.
    """

    def __init__(
        self,
        world: World,
        node: Node,
        peer_calls: PeerCalls,
        seconds: float | None,
        compaction_seconds: float = 0.0,
        *,
        peer_timeout: float,
    ) -> None:
        self._world = world
        self._member = node
        self._peer_calls = peer_calls
        self._seconds = seconds
        self._compaction_seconds = compaction_seconds
        self._peer_timeout = peer_timeout
        self._catch_up_seconds = _CATCH_UP_TIMEOUTS * peer_timeout
        self._checked = 0  # newest compaction on which all voters agreed
        self._hashing_seconds = 0.0  # spent since the last periodic check began
        peer_calls.register(_METHOD, self._serve_kv_hash)
        peer_calls.register(_STATE_METHOD, self._serve_state_hash)

    async def check_at_start(self) -> None:
        """Compare this member with the peers that it can reach, before it serves clients.

        The keys are compared for up to 10 peer timeouts while members differ and there is no majority. The
        other components are compared only if a quorum is available, because that needs a log entry.

        Raises:
            InconsistentData: This member differs from the majority. Its data is unchanged.
        """
        clock = self._world.clock
        member = self._member
        voters = self._voters()
        others = [one for one in voters if one != member.member_id]
        until = clock.monotonic() + _MAJORITY_TIMEOUTS * self._peer_timeout
        with clock.timeout(self._peer_timeout):
            while any(member.connected_since(one) is None for one in others):
                await clock.sleep(_POLL_SECONDS)
        while True:
            mine = await self._hash(0)
            found = {member.member_id: mine.hash}
            for other, theirs in await self._query_peers(_METHOD, mine.revision, _Hash):
                if theirs.compacted == mine.compacted:
                    found[other] = theirs.hash
            decided = dissenters(found, voters) is not None or found.keys() >= {*voters}
            if decided or clock.monotonic() > until:
                break
            await clock.sleep(self._peer_timeout)
        comparisons = [_Comparison(_KEYS, f"revision {mine.revision}", found)]
        self._stop_if_corrupt(comparisons)
        if sum(member.connected_since(one) is None for one in others) < len(voters) / 2:
            try:
                comparisons += await self._compare_state()
            except RpcError as error:
                self._world.probe.log("warn", "initial check compared only keys", error=error.message)
        self._stop_if_corrupt(comparisons)
        if not [one for comparison in comparisons for one in self._log_mismatch(comparison)]:
            self._world.probe.log("info", "initial corruption checking passed; no corruption")

    def _stop_if_corrupt(self, comparisons: Iterable[_Comparison]) -> None:
        own = self._member.member_id
        for one in comparisons:
            if own in (dissenters(one.hashes, self._voters()) or ()):
                raise InconsistentData(
                    f"{own:x} found data inconsistency with peers: the majority has a different hash of "
                    f"{one.component} at {one.position} ({_format_hashes(one.hashes)})"
                )

    async def run(self) -> None:
        """Run the periodic checks until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._expire_captures)
            nursery.start_soon(self._repeat, self._interval, self.check, self.check_state)
            nursery.start_soon(self._repeat, lambda: self._compaction_seconds, self.check_compaction)
            if self._seconds is None and self._member.machine.applied_index:
                while not self._member.leader_id:
                    await self._world.clock.sleep(self._peer_timeout)
                await self._attempt(self.check_state)

    def _interval(self) -> float:
        spent = self._hashing_seconds
        self._hashing_seconds = 0.0
        return max(DEFAULT_SECONDS, spent * PAUSE_FACTOR) if self._seconds is None else self._seconds

    async def _repeat(self, interval: Callable[[], float], *checks: Callable[[], Awaitable[None]]) -> None:
        while (seconds := interval()) > 0:
            await self._world.clock.sleep(seconds)
            for check in checks:
                if self._member.is_leader:
                    await self._attempt(check)

    async def _attempt(self, check: Callable[[], Awaitable[None]]) -> None:
        try:
            await check()
        except RpcError as error:
            self._world.probe.log("warn", "failed to check hash KV", error=error.message)

    async def _expire_captures(self) -> None:
        """Release captures that are never requested, for example because their proposer crashed."""
        while True:
            applied = self._member.machine.applied_index
            await self._world.clock.sleep(_KEY_HASH_SECONDS + self._catch_up_seconds)
            pending = self._member.machine.captures.pending
            for index in [index for index in pending if index <= applied]:
                del pending[index]

    async def check(self) -> None:
        """Compare the keys once and raise the alarm on a mismatch.

        Raises:
            RpcError: There is no quorum. The alarm may or may not have been raised.
        """
        member = self._member
        before = await self._hash(0)
        responses = await self._query_peers(_METHOD, before.revision, _Hash)
        await wait_for(member.read_index)
        after = await self._hash(0)
        position = f"revision {before.revision}"
        if (before.revision, before.compacted) == (after.revision, after.compacted) and before != after:
            self._world.probe.log(
                "error", "found hash mismatch", component=_KEYS, at=position, members=f"{member.member_id:x}",
                hashes=f"first {before.hash}, then {after.hash}",
            )  # fmt: skip
            await self._raise_alarm(member.member_id)
            return
        found: dict[int, int] = {member.member_id: before.hash}
        for member_id, theirs in responses:
            if theirs.revision > after.revision or theirs.compacted > after.compacted:
                found[member_id] = _AHEAD
            elif theirs.compacted == before.compacted:
                found[member_id] = theirs.hash
        await self._report([_Comparison(_KEYS, position, found)])

    async def check_state(self) -> None:
        """Compare all components except the keys once; otherwise like ``check``."""
        await self._report(await self._compare_state())

    async def check_compaction(self) -> None:
        """Compare the keys at the last compaction, until all voters have agreed; otherwise like ``check``."""
        member = self._member
        compacted = member.machine.store.compacted
        if compacted <= self._checked:
            return
        mine = await self._hash(compacted)
        others = await self._query_peers(_METHOD, compacted, _Hash)
        found = {member.member_id: mine.hash}
        found.update((one, theirs.hash) for one, theirs in others if theirs.compacted == mine.compacted)
        await self._report([_Comparison(_KEYS, f"compacted revision {compacted}", found)])
        agreed = len({*found.values()}) == 1 and found.keys() >= {*self._voters()}
        if agreed and member.machine.store.compacted == compacted:
            self._checked = compacted
        self._world.probe.log(
            "info", "finished compaction hash check", revision=compacted, number_of_members=len(found)
        )

    async def _compare_state(self) -> list[_Comparison]:
        """Capture the state on all members and return their hashes, grouped by component and layout."""
        member = self._member
        outcome = await member.propose_and_wait(Command.CAPTURE_STATE, b"")
        index = int.from_bytes(b"".join((outcome.body, *outcome.parts)), "big")
        responses: list[tuple[int, _StateHashes]] = []

        async def query_peers() -> None:
            responses.extend(await self._query_peers(_STATE_METHOD, index, _StateHashes, _STATE_HASH_SECONDS))

        capture = self._take_capture(index)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(query_peers)
            responses.append((member.member_id, await self._timed(hash_capture(capture))))
        groups: dict[tuple[str, str], dict[int, int]] = {}
        for member_id, hashes in responses:
            for component, one in hashes.items():
                groups.setdefault((component, one.layout), {})[member_id] = one.value
        self._world.probe.log("debug", "compared state hashes", index=index, number_of_members=len(responses))
        return [_Comparison(name, f"index {index}", found) for (name, _), found in sorted(groups.items())]

    async def _report(self, comparisons: Iterable[_Comparison]) -> None:
        """Log every mismatch, then raise the alarms."""
        wrong = {one for comparison in comparisons for one in self._log_mismatch(comparison)}
        for member_id in sorted(wrong):
            await self._raise_alarm(member_id)

    def _log_mismatch(self, comparison: _Comparison) -> tuple[int, ...]:
        """Return the members that need an alarm: none if the hashes are equal, 0 if there is no majority."""
        wrong = dissenters(comparison.hashes, self._voters())
        if wrong != ():
            self._world.probe.log(
                "error",
                "found hash mismatch" if wrong else "found hash mismatch, and no majority agrees",
                component=comparison.component,
                at=comparison.position,
                members=", ".join(f"{one:x}" for one in wrong or ()),
                hashes=_format_hashes(comparison.hashes),
            )
        return (0,) if wrong is None else wrong

    def _voters(self) -> list[int]:
        return [one.id for one in self._member.machine.members.voters()]

    async def _raise_alarm(self, member_id: int) -> None:
        if Alarm(member_id, rpc.CORRUPT) in self._member.machine.alarms:
            return
        alarm = rpc.AlarmRequest(action=rpc.AlarmRequest.ACTIVATE, memberID=member_id, alarm=rpc.CORRUPT)
        await self._member.propose_and_wait(Command.ALARM, alarm.SerializeToString())

    async def _hash(self, revision: int) -> _Hash:
        """Hash the keys up to a revision (0: the newest). Raises ``RpcError`` if it is not available."""
        member = self._member
        steps = restarting(lambda: member.machine, lambda machine: _hash_history(machine, revision))
        return await self._timed(steps)

    async def _timed(self, steps: Steps[T]) -> T:
        began = self._world.clock.monotonic()
        result = await self._world.budget.run(steps)
        self._hashing_seconds += self._world.clock.monotonic() - began
        return result

    def _take_capture(self, index: int) -> Capture:
        """Raises ``RpcError`` if the member lags, or skipped the entry because of a snapshot or restart."""
        capture = self._member.machine.captures.pending.pop(index, None)
        if capture is None:
            raise RpcError(Status.UNAVAILABLE, f"etcdserver: the state at index {index} is not available")
        return capture

    async def _serve_kv_hash(self, payload: bytes) -> bytes:
        return msgspec.msgpack.encode(await self._hash(_decode_request(payload)))

    async def _serve_state_hash(self, payload: bytes) -> bytes:
        index = _decode_request(payload)
        clock = self._world.clock
        with clock.timeout(self._catch_up_seconds):
            while self._member.machine.applied_index < index:
                await clock.sleep(_POLL_SECONDS)
        return msgspec.msgpack.encode(await self._world.budget.run(hash_capture(self._take_capture(index))))

    async def _query_peers(
        self, method: str, position: int, response: type[T], hash_seconds: float = _KEY_HASH_SECONDS
    ) -> list[tuple[int, T]]:
        """Request the hash at a revision or index from all peers; return the responses by member ID."""
        responses: dict[int, T] = {}
        payload = msgspec.msgpack.encode(position)
        timeout = self._catch_up_seconds + hash_seconds

        async def query(member_id: int) -> None:
            try:
                row = await self._peer_calls.call_member(member_id, method, payload, timeout)
                responses[member_id] = msgspec.msgpack.decode(row, type=response)
            except (RpcError, msgspec.MsgspecError) as error:
                self._world.probe.log(
                    "warn", "failed to get hash from a peer", member=f"{member_id:x}", error=str(error)
                )

        async with trio.open_nursery() as nursery:
            for member in self._member.machine.members.all():
                if member.id != self._member.member_id:
                    nursery.start_soon(query, member.id)
        return sorted(responses.items())


def _decode_request(payload: bytes) -> int:
    try:
        return msgspec.msgpack.decode(payload, type=int)
    except msgspec.MsgspecError:
        raise RpcError(Status.INVALID_ARGUMENT, "etcdserver: malformed hash request") from None


def dissenters(found: Mapping[int, int], voters: Collection[int]) -> tuple[int, ...] | None:
    """Return the sorted IDs of the members whose hash differs from that of a majority of the voters.

    Args:
        found: The hash of each member that responded, including learners.
        voters: The IDs of all voters, including those that did not respond.

    Returns:
        An empty tuple if all hashes are equal. None if they differ and no hash has a majority.
    """
    if len({*found.values()}) < 2:
        return ()
    for value, votes in Counter(found[one] for one in voters if one in found).items():
        if votes > len(voters) // 2:
            return tuple(sorted(member_id for member_id in found if found[member_id] != value))
    return None


def _format_hashes(found: Mapping[int, int]) -> str:
    """Format the hash of each member."""
    shown = {one: "ahead" if value == _AHEAD else str(value) for one, value in sorted(found.items())}
    return ", ".join(f"{one:x}: {value}" for one, value in shown.items())
