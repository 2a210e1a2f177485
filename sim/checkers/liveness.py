"""What the core must bring to an end by itself, counted in its own ticks while the faults are still on.

After healing everything works again, and hides that a member waited for ever. So there are three bounds:

1. A transfer of leadership is given up after an election timeout; no proposal is taken until then.
2. A voter that hears nobody stands for election within two timeouts, or says why it may not.
3. A leader that does not hear a majority steps down; three timeouts are more than it needs.
"""

from __future__ import annotations

from tercet.core.raft.quorum import reached
from tercet.core.raft.state import RaftState
from tercet.core.raft.types import Effects, Receive, Role, Tick

__all__ = ["LivenessChecker"]

_FOLLOWER = int(Role.FOLLOWER)
_LEADER = int(Role.LEADER)


class _Clock:
    """A member's ticks in its present life."""

    __slots__ = ("began", "heard", "ticks", "transfer")

    def __init__(self) -> None:
        self.ticks = 0
        self.began = 0  # when it took its role, or was allowed to wait on
        self.transfer = 0  # ticks of the present transfer
        self.heard: dict[int, int] = {}  # when each other member was heard last


class LivenessChecker:
    """A ``cluster.StepListener``; the first wait that is too long counts (``broken``)."""

    def __init__(self) -> None:
        self.broken = ""
        self._clocks: dict[str, _Clock] = {}
        self._roles: dict[str, tuple[int, int]] = {}

    def __call__(self, name: str, event: object, effects: object, state: RaftState) -> None:
        if event is None:
            self._clocks[name] = _Clock()
        clock = self._clocks[name]
        if type(event) is Receive:
            clock.heard[event.message.sender] = clock.ticks
        role = (int(state.role), state.current_term)
        if self._roles.get(name) != role or (isinstance(effects, Effects) and effects.refusals):
            self._roles[name], clock.began = role, clock.ticks
        if type(event) is Tick:
            clock.ticks += 1
            self._look(name, clock, state)

    def _look(self, name: str, clock: _Clock, state: RaftState) -> None:
        timeout, node_id = state.config.election_ticks, state.config.node_id
        leadership = state.leadership
        clock.transfer = clock.transfer + 1 if leadership is not None and leadership.transfer_target else 0
        waited = clock.ticks - clock.began
        if clock.transfer > 2 * timeout:  # one that replaces another begins anew
            self._break(name, f"hands leadership over for {clock.transfer} ticks and takes no proposals")
        if state.role == _FOLLOWER and waited > 2 * timeout + 1 and node_id in state.configuration.voters:
            if all(clock.ticks - heard > 2 * timeout + 1 for heard in clock.heard.values()):
                self._break(name, f"has heard nobody for {2 * timeout + 2} ticks and does not stand")
        if state.role == _LEADER and state.config.check_quorum:
            lately = [
                # Who has just been taken in has as long to answer as everybody.
                member == node_id or clock.ticks - clock.heard.setdefault(member, clock.ticks) <= 3 * timeout
                for member in state.configuration.members
            ]
            if waited > 3 * timeout and not reached(state.configuration, lately):
                self._break(name, f"leads term {state.current_term} without having heard a majority "
                                  f"for {3 * timeout} ticks")  # fmt: skip

    def _break(self, name: str, story: str) -> None:
        self.broken = self.broken or f"invariant broken on {name}: patience: it {story}"
