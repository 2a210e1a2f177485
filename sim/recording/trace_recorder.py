"""Record a trace of all members of a simulated cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from tercet.core import __version__
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects
from tercet.core.trace import Conditions, Header, Note, TraceEncoder

from ..cluster import Cluster, SimMember
from ..common.characters import printable

_SUCCESSOR_MARK: Final = "~"


def original_name(name: str) -> str:
    """Return "n3" for "n3" and for "n3~2", which is how a trace names the second member called n3."""
    return name.partition(_SUCCESSOR_MARK)[0]


def _with_distinct_names(names: Mapping[int, str]) -> Iterator[tuple[int, str]]:
    """Yield each ID with its name, and number those that an earlier member has had."""
    uses: Counter[str] = Counter()
    for node, name in names.items():
        uses[name] += 1
        yield node, name if uses[name] == 1 else f"{name}{_SUCCESSOR_MARK}{uses[name]}"


class Recording:
    """Writes one trace for all members in virtual time.

    The state of the links and hosts is read for every record, so the trace includes a change of any origin.
    """

    def __init__(self, cluster: Cluster, sink: Callable[[bytes], None]) -> None:
        """Subscribe to the steps. Nothing is written before ``flush``."""
        self._cluster = cluster
        self._sim = cluster.sim
        self._engine = cluster.sim.engine
        self._encoder = TraceEncoder()
        self._output = sink
        self._held: list[bytes] = []  # the records that wait for the header
        self._sink: Callable[[bytes], None] = self._held.append
        self._names = cluster.member_ids()
        self._members: dict[int, SimMember] = {}  # the latest start of each member
        self._final: Conditions | None = None  # set by ``freeze_conditions``
        cluster.recorders.append(self._step)

    def flush(self) -> None:
        """Write the header and the records so far, unless that is done or no member is known.

        The header names the members. Those that join or are embedded are known only at the end of the run.
        """
        if self._names and self._sink is not self._output:
            members = tuple(_with_distinct_names(self._names | self._absent_members()))
            header = Header(
                program=f"tercet {__version__}", world="simulated", seed=self._engine.seed, members=members
            )
            self._sink = self._output
            self._sink(self._encoder.begin(header) + b"".join(self._held))

    def _absent_members(self) -> dict[int, str]:
        """Return the names of those that have taken no step, but are in the configuration of another."""
        configurations = [member.state.configuration for member in self._members.values()]
        listed = {node for each in configurations for node in (*each.voters, *each.learners)}
        absent = listed - self._names.keys()
        return {node: name for node, name in self._cluster.known_names().items() if node in absent}

    def _step(self, name: str, event: object, effects: object, state: RaftState) -> None:
        """Record one step of a member, after any change in the state of the hosts and links."""
        assert isinstance(effects, Effects)
        node = state.config.node_id
        self._names[node] = name
        if change := self._encoder.update(self._engine.now, self._conditions()):
            self._sink(change)
        # Only now does the member count as up again, so that the trace has it down until its start.
        if event is None:
            self._members[node] = self._cluster.registered[name]
        self._sink(self._encoder.record(self._engine.now, event, effects, state))  # type: ignore[arg-type]

    def note(self, kind: str, text: str) -> None:
        """Record an event that is not a member's step. The text of a "heal" names the fault that ends."""
        text = printable(text)
        arguments: tuple[str, ...] = ()
        if kind == "heal":
            arguments = (text,)
            text = "healed: {0}"
        self._sink(self._encoder.encode(Note(0, self._engine.now, kind, text, arguments, self._conditions())))

    def freeze_conditions(self) -> None:
        """Keep the current faults for all later notes, such as the verdict.

        Call this before the simulation shuts down, which resumes and stops the members without being a fault.
        """
        self._final = self._conditions()

    def _conditions(self) -> Conditions:
        """Return the members that are down or paused, and the blocked links between members, by their IDs."""
        if self._final is not None:
            return self._final
        ids = {name: node for node, name in self._names.items()}
        members = sorted(self._members.items())
        blocked = self._sim.network.blocked_links()
        cut = [(ids[source], ids[target]) for source, target in blocked if source in ids and target in ids]
        down = {node for node, member in members if not member.is_running}
        down.update(self._encoder.conditions.down)  # after a step has raised, the process takes time to exit
        return Conditions(
            down=tuple(sorted(down)),
            paused=tuple(node for node, member in members if member.is_running and member.host.paused),
            cut=tuple(sorted(cut)),
        )
