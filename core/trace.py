"""Raft traces: each node's input events, its effects, and a digest of its state after every step.

The core is pure, so any trace (from a real member, a simulation or an explored schedule) can be replayed.
``verify`` starts from the recorded initial state, re-executes every step, and compares effects and digests. A
trace recorded with modified code (a planted bug) diverges at the first step that the modification affects.

Faults are data. A note that changes the state of links, hosts or rules carries the new ``Conditions``, which
the writer reads from its links and hosts. The text of a note is only for people.

File format: 8 magic bytes, then frames that consist of a length (u32, little-endian) and msgpack data. The
first frame is the ``Header``; all others are records. The last frame may be truncated if the member was
killed. A restarted member removes such a frame, and appends to the same file.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from operator import itemgetter
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from .errors import Corruption, Rejected
from .raft.initial_state import restart
from .raft.state import Config, RaftState, state_digest
from .raft.step import step
from .raft.types import Effects, Entry, Event, HardState, Message, Receive, SnapshotMeta

FORMAT_VERSION = 2
_MAGIC = b"TERCETTR"
_LENGTH = struct.Struct("<I")
_SCAN_BYTES = 1 << 20  # that ``find_end`` reads at a time
_BOOTSTRAP_TERM = 1  # of an initial member before the first election
_SILENCE_NS = 2_000_000_000  # a running member ticks 10 times per second
_SILENCE_TEXT = "{0} falls silent"


class BadTrace(Rejected):
    """The file is not a trace, has another format version, or is damaged before its last frame."""


class Header(msgspec.Struct, frozen=True, kw_only=True):
    """Metadata of a trace."""

    format_version: int = FORMAT_VERSION
    program: str = ""  # name and version of the writer
    world: str = "real"  # real, simulated or explored; determines the time base
    seed: int | None = None  # the simulation seed; None on a real host
    members: tuple[tuple[int, str], ...] = ()  # node id and name
    comment: str = ""  # e.g. the command that reproduces the run
    planted_bug: str = ""  # the name of the bug that was in effect throughout the run; "" if none


class Start(msgspec.Struct, frozen=True, array_like=True, tag="Start"):
    """A node starts from its persisted state. Times are in nanoseconds of virtual or Unix time."""

    node: int
    time_ns: int
    config: Config
    hard_state: HardState
    entries: tuple[Entry, ...]
    applied: int
    digest: bytes
    snapshot: SnapshotMeta | None = None  # as passed to ``restart``
    base_term: int = 0  # term of the entry before ``entries``

    def state(self) -> RaftState:
        """Return the state that ``restart`` builds from this record. May raise ``ValueError``."""
        return restart(
            self.config,
            self.hard_state,
            self.entries,
            self.applied,
            self.snapshot,
            base_term=self.base_term,
        )


def start_of(state: RaftState, time_ns: int) -> Start:
    """Return the ``Start`` record for ``state``, which must be the result of ``restart``."""
    log = state.log
    return Start(
        state.config.node_id,
        time_ns,
        state.config,
        HardState(state.current_term, state.voted_for, state.commit_index),
        log.entries(log.base_index + 1, log.last_index),
        state.applied_index,
        state_digest(state),
        state.snapshot,
        log.base_term,
    )


class Step(msgspec.Struct, frozen=True, array_like=True, tag="Step"):
    """One step of a node's core. ``sequence`` starts at 1 in each process.

    A step with an ``error`` raised an exception. It has no effects, its digest is that of the state before
    it, and its node is down until the next ``Start``.
    """

    node: int
    sequence: int
    time_ns: int
    event: Event
    effects: Effects
    digest: bytes  # of the state after the step
    error: str = ""  # why the node stops, for people


class Raised(Effects, frozen=True):
    """The effects that a driver reports for a step that has raised an exception. They contain no action."""

    error: str = ""

    @classmethod
    def of(cls, exception: Exception) -> Raised:
        """Describe an exception of the core. Only ``Corruption`` has a message that explains itself."""
        if isinstance(exception, Corruption):
            return cls(error=str(exception))
        return cls(error=repr(exception))


def step_of(node: int, sequence: int, time_ns: int, event: Event, effects: Effects, digest: bytes) -> Step:
    """Return the record of a step that a driver reports. ``effects`` may be ``Raised``."""
    if isinstance(effects, Raised):
        return Step(node, sequence, time_ns, event, Effects(), digest, effects.error)
    return Step(node, sequence, time_ns, event, effects, digest)


#: The work of a node that a transcript can hold: disk writes, applying entries, or installing a snapshot.
Component: TypeAlias = Literal["apply", "disk", "install"]


class Conditions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The faults that are in effect. Nodes are given by ID, and nodes and links are sorted."""

    down: tuple[int, ...] = ()
    paused: tuple[int, ...] = ()
    cut: tuple[tuple[int, int], ...] = ()  # links that deliver nothing, as (sender, receiver)
    held: tuple[tuple[int, Component], ...] = ()
    disabled_rules: tuple[str, ...] = ()  # in the order in which they were disabled
    rejected_changes: tuple[int, ...] = ()  # indexes of configuration changes that state machines reject

    def after(self, record: Record) -> Conditions:
        """Return the conditions after the next record. A node that starts or completes a step is not down."""
        if isinstance(record, Note):
            return record.conditions or self
        if isinstance(record, Step) and record.error:
            # The step has raised an exception, which stops its node and discards the work held there.
            down = tuple(sorted({*self.down, record.node}))
            held = tuple([(node, component) for node, component in self.held if node != record.node])
            return msgspec.structs.replace(self, down=down, held=held)
        if record.node not in self.down:
            return self
        return msgspec.structs.replace(self, down=tuple([node for node in self.down if node != record.node]))


class Note(msgspec.Struct, frozen=True, array_like=True, tag="Note"):
    """An event other than a step, such as a fault or a client call. ``node`` 0 means the whole cluster.

    Attributes:
        kind: One of fault, heal, crash, lost, rule, client, broken (a violated property), verdict (the
            failure of the whole run), reset (a new cluster replaces the old one), origin (times are shown
            relative to it), hypothetical (the later steps did not happen), branch and other.
        text: An English description. If it is empty, the player describes the change in ``conditions``.
        arguments: If there are any, ``text`` is a translatable template with the fields {0}, {1} and so on.
        conditions: The faults that are in effect from this record on; None leaves them unchanged.
        lost: The message that is lost, or None.
        in_flight: All messages in flight, in delivery order; None leaves them unchanged. After a note that
            lists them, the trace reports every lost message.
    """

    node: int
    time_ns: int
    kind: str
    text: str
    arguments: tuple[str, ...] = ()
    conditions: Conditions | None = None
    lost: Message | None = None
    in_flight: tuple[Message, ...] | None = None


Record: TypeAlias = Start | Step | Note

_encoder = msgspec.msgpack.Encoder()
_header_decoder = msgspec.msgpack.Decoder(Header)
_decoder = msgspec.msgpack.Decoder(Record)


def _frame(value: Header | Record) -> bytes:
    data = _encoder.encode(value)
    return _LENGTH.pack(len(data)) + data


class TraceEncoder:
    """Encodes steps and notes as trace frames. The caller writes the bytes in order."""

    def __init__(self) -> None:
        self._sequences: dict[int, int] = {}
        self.conditions = Conditions()  # after the last encoded record

    def begin(self, header: Header) -> bytes:
        """Return the magic bytes and the header frame."""
        return _MAGIC + _frame(header)

    def record(self, time_ns: int, event: Event | None, effects: Effects, state: RaftState) -> bytes:
        """Encode one step. If ``event`` is None, encode a node start; ``state`` must come from ``restart``.

        If ``effects`` is ``Raised``, ``state`` is the state before the step.
        """
        node = state.config.node_id
        if event is None:
            self._sequences[node] = 0
            return self.encode(start_of(state, time_ns))
        sequence = self._sequences.get(node, 0) + 1
        self._sequences[node] = sequence
        return self.encode(step_of(node, sequence, time_ns, event, effects, state_digest(state)))

    def encode(self, record: Record) -> bytes:
        """Encode a complete record, such as a note."""
        self.conditions = self.conditions.after(record)
        return _frame(record)

    def update(self, time_ns: int, conditions: Conditions) -> bytes:
        """Encode a note without text if the conditions have changed. Otherwise return no bytes.

        The kind of the note is "crash" if a further node is down, "fault" if a further link is cut or node is
        paused, and "heal" for any other change.
        """
        old = self.conditions
        if conditions == old:
            return b""
        kind = "heal"
        if set(conditions.down) - set(old.down):
            kind = "crash"
        elif set(conditions.cut) - set(old.cut) or set(conditions.paused) - set(old.paused):
            kind = "fault"
        return self.encode(Note(0, time_ns, kind, "", conditions=conditions))


class Trace(msgspec.Struct, frozen=True):
    """A decoded trace."""

    header: Header
    records: tuple[Record, ...]
    truncated: bool  # the file ended inside a frame

    def name_of(self, node: int) -> str:
        """Return the node's name, or its id in hexadecimal."""
        return dict(self.header.members).get(node) or f"{node:x}"

    @property
    def nodes(self) -> tuple[int, ...]:
        """The ids of all members and of all nodes that have records, sorted."""
        node_ids = {member: None for member, _ in self.header.members}
        node_ids.update((record.node, None) for record in self.records if not isinstance(record, Note))
        return tuple(sorted(node_ids))

    def missing_beginnings(self) -> dict[int, int | None]:
        """Return the real members whose first steps are not in the trace.

        Each ID maps to the term in which the member's records begin, or to None if it has no ``Start``.
        The result is empty for other worlds, whose runs are recorded as a whole.
        """
        if self.header.world != "real":
            return {}
        first_terms: dict[int, int] = {}
        members = set(self.nodes)
        for record in self.records:
            if isinstance(record, Start):
                first_terms.setdefault(record.node, record.hard_state.current_term)
            elif isinstance(record, Step) and isinstance(record.event, Receive):
                members.add(record.event.message.sender)  # no header names a member that has joined later
        terms = {member: first_terms.get(member) for member in sorted(members)}
        return {member: term for member, term in terms.items() if term is None or term > _BOOTSTRAP_TERM}

    def members_with_gaps(self) -> list[int]:
        """Return the sorted IDs of the real members that kept sending messages after their records ended.

        Such a member was restarted without a trace, or its tracing has stopped. The trace must be the result
        of ``merge``. Gaps of up to two seconds are not found, and a larger clock skew looks like a gap.
        """
        if self.header.world != "real":
            return []
        conditions = Conditions()
        first_arrivals_ns: dict[int, dict[int, int]] = {}  # since the sender fell silent, for each receiver
        members: set[int] = set()
        for record in self.records:
            if isinstance(record, Note) and record.kind == "branch":
                break  # a what-if branch can delay the messages of a crashed member for any time
            conditions = conditions.after(record)
            first_arrivals_ns.pop(record.node, None)
            if not (isinstance(record, Step) and isinstance(record.event, Receive)):
                continue
            sender = record.event.message.sender
            if sender in conditions.down:
                # One late message is no evidence: a paused member reads its old messages when it resumes.
                first_ns = first_arrivals_ns.setdefault(sender, {}).setdefault(record.node, record.time_ns)
                if record.time_ns - first_ns > _SILENCE_NS:
                    members.add(sender)
        return sorted(members)


def read_trace(data: bytes) -> Trace:
    """Decode the contents of a trace file.

    Raises:
        BadTrace: The data is not a trace, has another format version, or has an undecodable frame.
    """
    if data[: len(_MAGIC)] != _MAGIC:
        raise BadTrace("not a trace file: bad magic bytes")
    frames = _frames(data)
    try:
        decoded_bytes, header_frame = next(frames)
    except StopIteration:
        raise BadTrace("the trace is truncated inside its header") from None
    try:
        header = _header_decoder.decode(header_frame)
    except msgspec.DecodeError as problem:
        raise BadTrace(f"the header cannot be decoded: {problem}") from None
    if header.format_version != FORMAT_VERSION:
        raise BadTrace(
            f"the trace has format {header.format_version}, this program reads {FORMAT_VERSION}; "
            f"read it with the program that wrote it: {header.program or 'unknown'}"
        )
    records: list[Record] = []
    for frame_end, frame in frames:
        decoded_bytes = frame_end
        try:
            records.append(_decoder.decode(frame))
        except msgspec.DecodeError as problem:
            raise BadTrace(f"record {len(records) + 1} cannot be decoded: {problem}") from None
    return Trace(header, tuple(records), truncated=decoded_bytes < len(data))


def write_trace(trace: Trace) -> bytes:
    """Encode a trace. This is the inverse of ``read_trace``."""
    return _MAGIC + b"".join(map(_frame, (trace.header, *trace.records)))


def with_planted_bug(data: bytes, name: str | None) -> bytes:
    """Return an encoded trace whose header names the run's planted bug. Without a name, return ``data``."""
    if not name:
        return data
    header_end, header_frame = next(_frames(data))
    header = msgspec.structs.replace(_header_decoder.decode(header_frame), planted_bug=name)
    return _MAGIC + _frame(header) + data[header_end:]


def _frames(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the end offset and the contents of each complete frame."""
    offset = len(_MAGIC)
    while offset + _LENGTH.size <= len(data):
        (length,) = _LENGTH.unpack_from(data, offset)
        start = offset + _LENGTH.size
        offset = start + length
        if offset > len(data):
            return
        yield offset, data[start:offset]


class TraceEnd(NamedTuple):
    """The end of the complete records of a trace file."""

    offset: int  # in bytes
    last_record: Record


def find_end(read_at: Callable[[int, int], bytes], size: int) -> TraceEnd | None:
    """Find the place at which a writer can continue a trace file, without holding the file in memory.

    Args:
        read_at: Returns the bytes at an offset, up to a length.
        size: The size of the file in bytes.

    Returns:
        None if the file has no record, or if its header or its last complete record cannot be read.
    """
    window = read_at(0, _SCAN_BYTES)
    if not window.startswith(_MAGIC):
        return None
    window_offset = 0
    header_end = 0
    last_frame_offset = 0
    offset = len(_MAGIC)
    while offset + _LENGTH.size <= size:
        if offset + _LENGTH.size > window_offset + len(window):
            window_offset = offset
            window = read_at(offset, _SCAN_BYTES)
        (length,) = _LENGTH.unpack_from(window, offset - window_offset)
        frame_end = offset + _LENGTH.size + length
        # A kill can leave half a frame. A power cut can leave zeros, because the file is never synced.
        if length == 0 or frame_end > size:
            break
        header_end = header_end or frame_end
        last_frame_offset = offset
        offset = frame_end
    if offset == header_end or not header_end:
        return None
    try:
        trace = read_trace(read_at(0, header_end) + read_at(last_frame_offset, offset - last_frame_offset))
    except BadTrace:
        return None
    return TraceEnd(offset, trace.records[0])


def merge(traces: Iterable[Trace]) -> Trace:
    """Merge several traces, such as those of a real cluster's members, in time order.

    A member whose trace ends well before the others gets a crash note: it was killed or stopped. Records from
    one file keep their order. With clock skew between hosts, a message may appear to arrive before it was
    sent; this does not affect the verdict of ``verify``.
    """
    trace_list = list(traces)
    if len(trace_list) == 1:
        return msgspec.structs.replace(trace_list[0], records=mark_down(trace_list[0].records))
    records = _in_time_order(trace_list)
    names = _merged_names(trace_list, records)
    for position, record in enumerate(records):
        if isinstance(record, Note) and record.text == _SILENCE_TEXT and names.get(record.node):
            records[position] = msgspec.structs.replace(record, arguments=(names[record.node],))
    header = msgspec.structs.replace(trace_list[0].header, members=tuple(sorted(names.items())))
    return Trace(header, mark_down(records), truncated=any(trace.truncated for trace in trace_list))


def _merged_names(traces: list[Trace], records: list[Record]) -> dict[int, str]:
    """Return the name of each member in any header, by ID. Its last nonempty name is used.

    If members share a name, the one that starts last keeps it. Those that it has replaced get ``NAME.1``,
    ``NAME.2`` and so on, beginning with those that have no records.
    """
    names: dict[int, str] = {}
    for trace in traces:
        for node, name in trace.header.members:
            if name or node not in names:
                names[node] = name
    starts_ns = {record.node: record.time_ns for record in records if isinstance(record, Start)}
    namesakes: dict[str, list[int]] = {}
    for node in sorted(names, key=lambda node: starts_ns.get(node, -1)):
        if names[node]:
            namesakes.setdefault(names[node], []).append(node)
    for name, nodes in namesakes.items():
        unused_names = (new for number in count(1) if (new := f"{name}.{number}") not in namesakes)
        for node in nodes[:-1]:
            names[node] = next(unused_names)
    return names


def _in_time_order(traces: list[Trace]) -> list[Record]:
    """Return the records of all traces by time, with a crash note after each trace that ends early."""
    end_ns = max((record.time_ns for trace in traces for record in trace.records), default=0)
    timed_records: list[tuple[int, Record]] = []
    for trace in traces:
        latest_ns = 0
        for record in trace.records:
            latest_ns = max(latest_ns, record.time_ns)  # keeps the file's order if its clock goes back
            timed_records.append((latest_ns, record))
        crash_note = _crash_note_if_silent(trace, latest_ns, end_ns)
        if crash_note is not None:
            timed_records.append((latest_ns, crash_note))
    timed_records.sort(key=itemgetter(0))  # stable, so records of equal time keep the order above
    return [record for _, record in timed_records]


def mark_down(records: Iterable[Record]) -> tuple[Record, ...]:
    """Give each crash note that lacks conditions the current ones, with its node down.

    This completes the merged records of real members, each of which knows only its own state.
    """
    conditions = Conditions()
    marked: list[Record] = []
    for record in records:
        if isinstance(record, Note) and record.kind == "crash" and record.conditions is None:
            with_node_down = msgspec.structs.replace(
                conditions, down=tuple(sorted({*conditions.down, record.node}))
            )
            marked.append(msgspec.structs.replace(record, conditions=with_node_down))
        else:
            marked.append(record)
        conditions = conditions.after(marked[-1])
    return tuple(marked)


def _crash_note_if_silent(trace: Trace, trace_end_ns: int, run_end_ns: int) -> Note | None:
    """Return a crash note if the trace is that of a single node, and ends long before the run does."""
    nodes = {record.node: None for record in trace.records if not isinstance(record, Note)}
    if run_end_ns - trace_end_ns <= _SILENCE_NS or len(nodes) != 1:
        return None
    (node,) = nodes
    return silence_note(node, trace.name_of(node), trace_end_ns)


def silence_note(node: int, name: str, time_ns: int) -> Note:
    """Return the crash note that follows the last record of a real process, whether killed or stopped."""
    return Note(node, time_ns, "crash", _SILENCE_TEXT, (name,))


class Mismatch(msgspec.Struct, frozen=True):
    """A record that the replay does not reproduce. The node is skipped until its next start."""

    position: int  # 0-based position of the record in the trace
    node: int
    sequence: int  # 0 for a Start record
    what: str  # start, effects, digest, error or order
    text: str


class Verification(msgspec.Struct, frozen=True):
    """The result of replaying a trace."""

    steps: int  # replayed with equal effects and digest
    skipped: int  # steps of nodes without a Start record, or after a mismatch
    nodes: tuple[int, ...]
    mismatches: tuple[Mismatch, ...]
    truncated: bool

    @property
    def verdict(self) -> str:
        """ "valid", "invalid", or "unknown" if there was nothing to replay."""
        if self.mismatches:
            return "invalid"
        return "valid" if self.steps else "unknown"


class Replay:
    """Replays a trace through the unmodified core. ``states`` holds the nodes that have not diverged."""

    def __init__(self) -> None:
        self.states: dict[int, RaftState] = {}
        self._sequences: dict[int, int] = {}

    def apply(self, position: int, record: Record) -> Mismatch | None:
        """Replay one record. A mismatch removes the node from ``states``."""
        if isinstance(record, Note):
            return None
        difference = self._replay_start(record) if isinstance(record, Start) else self._replay_step(record)
        if difference is None:
            return None
        self.states.pop(record.node, None)
        sequence = record.sequence if isinstance(record, Step) else 0
        return Mismatch(position, record.node, sequence, *difference)

    def _replay_start(self, record: Start) -> tuple[str, str] | None:
        """Rebuild a node's state. Return ``what`` and ``text`` of a ``Mismatch``, or None if it matches."""
        try:
            state = record.state()
        except ValueError as problem:
            return "start", str(problem)
        self.states[record.node] = state
        self._sequences[record.node] = 0
        if state_digest(state) != record.digest:
            return "start", "the recorded initial state differs from the state rebuilt from disk"
        return None

    def _replay_step(self, record: Step) -> tuple[str, str] | None:
        """Replay one step. Return ``what`` and ``text`` of a ``Mismatch``, or None if there is none."""
        state = self.states.get(record.node)
        if state is None:  # the node has no ``Start`` record, or has diverged since
            return None
        self._sequences[record.node] += 1
        if record.sequence != self._sequences[record.node]:
            return "order", f"step {self._sequences[record.node]} is missing"
        try:
            next_state, effects = step(state, record.event)
        except Exception as problem:  # a trace includes the step that stopped its member, with any error
            if record.error:  # the texts are not compared, because they can depend on the Python version
                return None
            return "error", f"the core rejects the event: {type(problem).__name__}: {problem}"
        if record.error:
            return "error", f"the core accepts the event, but the recorded step raised: {record.error}"
        if effects != record.effects:
            return "effects", _difference(effects, record.effects)
        if state_digest(next_state) != record.digest:
            return "digest", "the effects are equal, but the resulting states differ"
        self.states[record.node] = next_state
        return None


def _difference(replayed: Effects, recorded: Effects) -> str:
    """Describe the first field in which two ``Effects`` differ."""
    for name in Effects.__struct_fields__:
        if getattr(replayed, name) != getattr(recorded, name):
            return f"{name}: replayed {getattr(replayed, name)!r}, recorded {getattr(recorded, name)!r}"
    return "the effects differ"


def verify(records: Iterable[Record], *, truncated: bool = False) -> Verification:
    """Replay ``records`` through the unmodified core and compare all effects and digests."""
    replay = Replay()
    replayed_steps = 0
    skipped_steps = 0
    nodes: dict[int, None] = {}
    mismatches: list[Mismatch] = []
    for position, record in enumerate(records):
        if isinstance(record, Note):
            continue
        nodes[record.node] = None
        is_replayed = record.node in replay.states
        mismatch = replay.apply(position, record)
        if mismatch is not None:
            mismatches.append(mismatch)
        elif isinstance(record, Step):
            if is_replayed:
                replayed_steps += 1
            else:
                skipped_steps += 1
    return Verification(replayed_steps, skipped_steps, tuple(sorted(nodes)), tuple(mismatches), truncated)
