"""Merge the flight recordings of all members into one trace of the last few minutes.

A recording is transferred only if it has grown. The recording of an unreachable member is retained, because
its last steps are usually the most interesting. The time at which a member failed is not known. Notes mark
where its recording ends, and when it was first found to be unreachable.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final, Protocol

import msgspec
import trio

from tercet.core.raft.types import Message, Receive
from tercet.core.rpc_errors import RpcError
from tercet.core.trace import Header, Note, Record, Step, Trace, mark_down
from tercet.net.server.parts import MemberParts
from tercet.net.telemetry.flight_recorder import STEPS_MAX, is_heartbeat
from tercet.net.world import World

from ..report_timeout import report_timeout

#: The name of the peer call.
RECORDING: Final = "console/recording"
_RECORDING_ENDS: Final = "{0} has no recorded steps from here"
_UNREACHABLE: Final = "{0} is unreachable, and may have failed earlier"

_encode = msgspec.msgpack.Encoder().encode


class Player(Protocol):
    """Renders traces. It is implemented in a higher layer and injected when the member starts."""

    def page(self, trace: Trace) -> bytes:
        """Return a complete HTML page in UTF-8."""

    def view(self, trace: Trace) -> bytes:
        """Return the JSON with which an open page updates to a newer trace."""


class Recording(msgspec.Struct):
    """A member's response. ``now_ns`` is its wall clock; ``steps`` is None if nothing was added."""

    now_ns: int
    count: int
    steps: list[Step] | None


def _clock_skew_ns(recording: Recording, sent_ns: int, arrived_ns: int) -> int:
    """Estimate how far the clock of a recording is ahead; 0 if the round trip can explain the difference."""
    skew_ns = recording.now_ns - (sent_ns + arrived_ns) // 2
    round_trip_ns = arrived_ns - sent_ns
    return skew_ns if abs(skew_ns) > round_trip_ns else 0


class _MemberRecording:
    """The cached recording of one member."""

    def __init__(self) -> None:
        #: The member's count of recorded steps in its last response; -1 before the first one.
        self.count = -1
        #: The steps before each interruption, and then the latest ones. Each list starts with a summary of
        #: the member's state, so it is retained or dropped as a whole.
        self._segments: list[list[Step]] = []
        #: The time of the first of the failed requests since the last response, in ns.
        self.unreachable_since: int | None = None

    @property
    def steps(self) -> list[Step]:
        return [step for segment in self._segments for step in segment]

    def merge(self, recording: Recording, sent_ns: int, now_ns: int) -> None:
        """Merge a recording that was requested at ``sent_ns`` and has arrived at ``now_ns``.

        Its steps replace the cached ones, except for those before an interruption.
        """
        self.unreachable_since = None
        if not recording.steps:
            return
        skew_ns = _clock_skew_ns(recording, sent_ns, now_ns)
        new_steps = [
            msgspec.structs.replace(step, time_ns=step.time_ns - skew_ns) for step in recording.steps
        ]
        # The recordings do not overlap if the member has restarted, or has discarded the steps in between.
        self._segments = [segment for segment in self._segments if segment[-1].time_ns < new_steps[0].time_ns]
        self._segments.append(new_steps)
        while sum(map(len, self._segments[1:])) > STEPS_MAX // 2:
            del self._segments[0]
        self.count = recording.count

    def mark(self) -> str:
        """Return a text that changes when steps are added, and when the member's reachability changes."""
        return f"{self.count}x" if self.unreachable_since else str(self.count)

    def notes(self, member_id: int, name: str, first_ns: int | None) -> Iterator[Note]:
        """Yield notes about the missing steps. ``first_ns`` starts the trace; None if it has no steps."""
        for segment in self._segments[:-1]:
            yield Note(member_id, segment[-1].time_ns, "crash", _RECORDING_ENDS, (name,))
        if self.unreachable_since is None:
            return
        last_ns = self._segments[-1][-1].time_ns if self._segments else first_ns
        if last_ns is not None:
            yield Note(member_id, last_ns, "crash", _RECORDING_ENDS, (name,))
        yield Note(member_id, self.unreachable_since, "crash", _UNREACHABLE, (name,))


class Recordings:
    """The recordings of all members. Create one per member: it registers a peer call handler."""

    def __init__(self, world: World, parts: MemberParts) -> None:
        self._world = world
        self._replica = parts.replica
        self._parts = parts
        self._by_member: dict[int, _MemberRecording] = {}
        parts.peer_calls.register(RECORDING, self._serve_recording)

    async def _serve_recording(self, payload: bytes) -> bytes:
        """Return this member's recording. It has no steps if the caller's count, ``payload``, is current."""
        await trio.lowlevel.checkpoint()
        recorder = self._parts.recorder
        steps = recorder.steps() if recorder.count != int(payload) else None
        return _encode(Recording(self._now_ns(), recorder.count, steps))

    def _now_ns(self) -> int:
        return int(self._world.clock.wall() * 1e9)

    async def gather(self) -> tuple[str, Trace]:
        """Return a mark that changes whenever the trace does, and the trace."""
        members = self._replica.members()
        async with trio.open_nursery() as nursery:
            for member in members:
                recording = self._by_member.setdefault(member.id, _MemberRecording())
                nursery.start_soon(partial(self._fetch, member.id, recording))
        member_ids = {member.id for member in members}
        self._by_member = {
            member: recording for member, recording in self._by_member.items() if member in member_ids
        }
        names = tuple((member.id, member.name or f"{member.id:x}") for member in members)
        mark = "-".join(recording.mark() for recording in self._by_member.values())
        header = Header(program="tercet", members=names)
        return mark, Trace(header, self._records(dict(names)), truncated=False)

    async def _fetch(self, member_id: int, cached: _MemberRecording) -> None:
        """Update ``cached`` from a member, or record since when that member is unreachable."""
        sent_ns = self._now_ns()
        payload = b"%d" % cached.count
        try:
            if member_id == self._replica.member_id:
                response = await self._serve_recording(payload)
            else:
                response = await self._parts.peer_calls.call_member(
                    member_id, RECORDING, payload, report_timeout(self._replica, peer_timeouts=2)
                )
            cached.merge(msgspec.msgpack.decode(response, type=Recording), sent_ns, self._now_ns())
        except (RpcError, msgspec.DecodeError):
            cached.unreachable_since = cached.unreachable_since or sent_ns

    def _records(self, names: dict[int, str]) -> tuple[Record, ...]:
        """Return the steps and notes of all members in the order of their times. ``names`` is by ID."""
        steps = self._without_early_heartbeats(
            [step for recording in self._by_member.values() for step in recording.steps]
        )
        records: list[Record] = list(_drop_unmatched(steps, self._unreachable_since()))
        first_ns = min((step.time_ns for step in steps), default=None)
        for member, recording in self._by_member.items():
            records += recording.notes(member, names[member], first_ns)
        return mark_down(sorted(records, key=lambda record: record.time_ns))

    def _without_early_heartbeats(self, steps: list[Step]) -> list[Step]:
        """Keep heartbeats only from the time from which all reachable members have recorded them."""
        since_ns = 0
        for recording in self._by_member.values():
            if recording.unreachable_since is None:
                times_ns = [
                    step.time_ns for step in recording.steps if is_heartbeat(step.event, step.effects)
                ]
                since_ns = max(since_ns, min(times_ns, default=0))
        return [
            step for step in steps if step.time_ns >= since_ns or not is_heartbeat(step.event, step.effects)
        ]

    def _unreachable_since(self) -> dict[int, int]:
        """Return since when each unreachable member is known to be so, in ns."""
        times = {member: recording.unreachable_since for member, recording in self._by_member.items()}
        return {member: time_ns for member, time_ns in times.items() if time_ns is not None}


def _drop_unmatched(steps: list[Step], unreachable_since: dict[int, int]) -> list[Step]:
    """Drop sent messages whose arrival was not recorded, so that they are not shown as lost.

    A message is kept if its receiver was known to be unreachable when it was sent. ``unreachable_since`` has
    those times in ns, by member ID.
    """
    arrived = {_encode(step.event.message) for step in steps if isinstance(step.event, Receive)}

    def shown(messages: tuple[Message, ...], time_ns: int) -> tuple[Message, ...]:
        # An earlier message may have arrived after the receiver's recording was last fetched.
        absent = {member for member, since_ns in unreachable_since.items() if since_ns <= time_ns}
        return tuple(message for message in messages if message.to in absent or _encode(message) in arrived)

    result = []
    for step in steps:
        effects = msgspec.structs.replace(
            step.effects,
            send=shown(step.effects.send, step.time_ns),
            send_after_persist=shown(step.effects.send_after_persist, step.time_ns),
        )
        result.append(msgspec.structs.replace(step, effects=effects))
    return result
