"""A cluster of unmodified members in a simulated world, and clients beside it.

Every member runs ``net.member.run_member`` on a host of its own, n1, n2, ...; every client is a host, too,
so that its connections cross the same network. The core's states are watched through the probe's step
hook; that is how faults find the leader, and where a trace or an invariant can listen.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Role
from tercet.net.client.rpc import RpcClient, open_client
from tercet.net.config import MemberConfig
from tercet.net.member import RunningMember, run_member
from tercet.net.node.node import Node
from tercet.net.startup.bootstrap import BootstrapError
from tercet.net.world import World

from .checkers.durability import PEER_PORTS
from .engine.seeds import stream
from .faults.knobs import MEMBER_KNOBS
from .world.world import Program, SimWorld, StepRecorder

__all__ = ["SIGNED_TOKENS", "Cluster", "StepListener", "member_names"]

#: Called for every step of every member: host, event, effects, state after it.
StepListener = Callable[[str, object, object, RaftState], None]

#: How often it is on: then nobody is added or removed in a cluster's first five seconds, or near trouble.
_STRICT = 0.2
_LEASES = 0.5  # how often leaders answer reads by lease, which bears all that clocks do here
_JOIN_SECONDS = 0.5  # between two attempts to join
_KEY_FILE = "/keys/tokens"
#: A ``MemberConfig.auth_token``: every machine has the key with which members sign tokens.
SIGNED_TOKENS = f"jwt,sign-method=HS256,priv-key={_KEY_FILE},ttl=2s"


def member_names(size: int) -> tuple[str, ...]:
    """The hosts of a cluster of ``size`` members."""
    return tuple(f"n{number}" for number in range(1, size + 1))


class Cluster:
    """``size`` members, 1 to 9, in ``sim``.

    Args:
        sim: a world that does not run yet, or runs already.
        listeners: are told every step; they must not change anything.
        recorder: gives a member that starts the function its trace goes to, or None.
        options: fields of ``MemberConfig`` that every member has, e.g. ``snapshot_count``.
        upgrade: fields that members have besides who start once ``upgrading`` is set.
    """

    def __init__(
        self,
        sim: SimWorld,
        size: int,
        *,
        listeners: tuple[StepListener, ...] = (),
        recorder: Callable[[str], StepRecorder | None] | None = None,
        options: Mapping[str, Any] | None = None,
        upgrade: Mapping[str, Any] | None = None,
    ) -> None:
        if not 1 <= size <= 9:
            raise ValueError(f"need 1 <= size <= 9, got {size}")
        self.sim = sim
        self.names = self._first = member_names(size)
        self.states: dict[str, RaftState] = {}
        self.nodes: dict[str, Node] = {}  # by host, of the incarnation that started last
        self.steps = 0
        self.offices: list[int] = []  # when a leader was elected, virtual ns
        self._listeners = listeners
        self._recorder = recorder
        self._rng = stream(sim.seed, "cluster")
        self._options = {
            **{n: self._rng.choice(few) if few[1:] else few[0] for n, few in MEMBER_KNOBS.items()},
            "strict_reconfig_check": self._rng.random() < _STRICT,
            "read_only_lease": self._rng.random() < _LEASES,
            **(options or {}),
        }
        self.upgrading = False
        self._upgrade = upgrade or {}
        #: Fields of ``MemberConfig`` that one member has from its next start on, as after an upgrade.
        self.options_of: dict[str, Mapping[str, Any]] = {}
        self._moved: set[str] = set()  # who listens at the second of ``PEER_PORTS``
        self._roster = dict.fromkeys(self.names, self.names)  # whom each member is told of at its start
        for name in self.names:
            sim.host(name)
        sim.step_recorder = self._recorder_for

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client URLs of all members."""
        return tuple(self.client_url(name) for name in self.names)

    @staticmethod
    def client_url(name: str) -> str:
        """Where clients reach the member on a host."""
        return f"http://{name}:2379"

    def peer_url(self, name: str, *, moved: bool = False) -> str:
        """Where other members reach it; ``moved``: where they will after its next move."""
        return f"http://{name}:{PEER_PORTS[(name in self._moved) ^ moved]}"

    def move(self, name: str) -> None:
        """From its next start on a member listens at its other peer URL, as the cluster was told."""
        self._moved ^= {name}

    @staticmethod
    def host_at(url: str) -> str:
        """The host that a URL of a member names."""
        return url.split("/")[2].split(":")[0]

    def config(self, name: str) -> MemberConfig:
        """The configuration of one member."""
        return MemberConfig(
            name=name,
            data_dir="/data",
            listen_client_urls=("http://0.0.0.0:2379",),
            advertise_client_urls=(self.client_url(name),),
            **self._places(name),
            initial_cluster_state="new" if name in self._first else "existing",
            log_level="warn",
            seed=stream(self.sim.seed, "member", name).getrandbits(63),
            **{
                **self._options,
                **(self._upgrade if self.upgrading else {}),
                **self.options_of.get(name, {}),
            },
        )

    def _places(self, name: str) -> dict[str, Any]:
        """The fields of a configuration that say where members are."""
        own = self.peer_url(name)
        return {
            "listen_peer_urls": (own.replace(name, "0.0.0.0"),),
            "initial_advertise_peer_urls": (own,),
            "initial_cluster": {other: (self.peer_url(other),) for other in self._roster[name]},
        }

    def start(self) -> None:
        """Start every member."""
        for name in self.names:
            self.start_one(name)

    def start_one(self, name: str) -> None:
        """Start a member that does not run."""
        self.sim.start(name, self._program(name))

    def join(self, name: str, beside: Sequence[str]) -> None:
        """Start one more member on a host of its own, after it was added to the cluster by a client.

        Args:
            name: of the new host.
            beside: who is a member now, ``name`` left out.
        """
        self._roster[name] = (*beside, name)
        self.names = (*self.names, name)
        self.sim.host(name)
        self.sim.start(name, self._program(name))

    def leave(self, name: str) -> None:
        """A member was removed: nobody expects anything of it any more. It should end by itself."""
        self.names = tuple(other for other in self.names if other != name)
        self._first = tuple(other for other in self._first if other != name)

    def leader(self) -> str | None:
        """The running member that believes to lead in the highest term; None when none does."""
        best: str | None = None
        for name, state in self.states.items():
            if state.role == Role.LEADER and self.sim.running(name):
                if best is None or state.current_term > self.states[best].current_term:
                    best = name
        return best

    def left_behind(self, name: str) -> bool:
        """The leader has let go what a member lacks of the log: only a snapshot can help it."""
        leader, state = self.leader(), self.states.get(name)
        if leader is None or state is None:
            return False
        return self.states[leader].log.base_index > state.log.last_index

    def client(self, host: str, endpoints: tuple[str, ...] = (), request_timeout: float = 5.0) -> RpcClient:
        """A client on a host of its own, for ``async with``; to be opened in a program of that host."""
        world = self.sim.world_for(host)
        return open_client(world, endpoints or self.endpoints, request_timeout=request_timeout)

    def _program(self, name: str) -> Program:
        """One member; a joining one tries again until somebody tells it of the cluster."""
        config = self.config(name)

        async def program(world: World) -> None:
            if config.auth_token == SIGNED_TOKENS:
                world.disk.make_dirs(_KEY_FILE.rpartition("/")[0])
                world.disk.write_atomic(_KEY_FILE, b"known to all members, and to nobody else")
            while True:
                try:
                    placed = replace(config, **self._places(name))  # somebody may have moved since
                    return await run_member(world, placed, task_status=_Started(self.nodes, name))
                except BootstrapError:
                    if config.initial_cluster_state == "new":
                        raise
                await world.clock.sleep(_JOIN_SECONDS)

        return program

    def _recorder_for(self, name: str) -> StepRecorder | None:
        if name not in self.names:
            return None
        self.states.pop(name, None)
        trace = self._recorder(name) if self._recorder is not None else None
        states, listeners = self.states, self._listeners

        def step(event: object, effects: object, state: object) -> None:
            assert isinstance(state, RaftState)
            if state.role == Role.LEADER:
                before = states.get(name)
                if before is None or (before.role, before.current_term) != (state.role, state.current_term):
                    self.offices.append(self.sim.engine.now)
            states[name] = state
            self.steps += 1
            for listener in listeners:
                listener(name, event, effects, state)
            if trace is not None:
                trace(event, effects, state)

        return step


class _Started:
    """Takes what a member says when it has started; ``trio.TaskStatus``."""

    def __init__(self, nodes: dict[str, Node], name: str) -> None:
        self._nodes = nodes
        self._name = name

    def started(self, value: RunningMember | None = None) -> None:
        assert value is not None
        self._nodes[self._name] = value.node
