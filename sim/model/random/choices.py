"""Sources of actions: generated from a seed, or replayed from a schedule.

Both implement the same interface, so a recorded run and its replay take the same path. Generation uses swarm
testing: each seed first selects which fault kinds occur and how often, because runs with few kinds reach
deeper states than runs with all of them.

Some runs also assign node priorities, as in PCT: messages to a low-priority node take longer, and the
priorities change at a few random times.

Times are microseconds. Generated durations are even, because only actions may happen at odd times.

In a run with *churn*, each new leader is deposed while its first entries are in flight.

Source: Groce et al. 2012, "Swarm testing"; Burckhardt et al. 2010, "A randomized scheduler with probabilistic
guarantees of finding bugs" (PCT).
"""

from __future__ import annotations

import random
from collections.abc import Collection
from typing import Protocol

from msgspec.structs import replace

from tercet.core.raft import Change, ChangeKind, TransitionKind

from .schedule import (
    ARMED_ACTIONS,
    CUT_FROM_SIDE,
    CUT_TO_SIDE,
    MESSAGE_FAULTS,
    Action,
    ActionKind,
    Schedule,
    Settings,
    mask_of,
    pack_changes,
)

__all__ = ["Choices", "FixedChoices", "RandomChoices", "generate_settings"]

_FAULTS = (ActionKind.CRASH, ActionKind.PARTITION, ActionKind.PAUSE, ActionKind.HURRY)
_ELECTION_TIMEOUT_TICKS = 20  # a clock jump of this length exceeds every default election timeout
_GROUPS: dict[int, int] = {  # action kinds that share a decision point
    ActionKind.DUPLICATE: ActionKind.DROP,
    ActionKind.DELAY: ActionKind.DROP,
    ActionKind.CRASH_WRITE: ActionKind.SLOW_WRITE,
}


class Choices(Protocol):
    """The nondeterministic decisions of a run.

    ``nth`` numbers the events that start at the same instant on a link or node, from 0.
    """

    taken: list[Action]  # all actions returned so far, in order
    #: The number of messages before the next fault. While it is nonzero, the sender decrements it instead of
    #: calling ``message``.
    fault_free_messages: int

    def next_action(self, now: int, leader: int) -> Action | None:
        """Return the next action after ``now``, or None at the end. ``leader`` is 0 if there is none."""

    def elected(self, now: int, leader: int) -> tuple[Action, ...]:
        """Return actions that react to an election, timed after ``now``."""

    def message(self, link: int, now: int, nth: int) -> Action | None:
        """Return the fault for a message sent on a link, or None for normal delivery."""

    def write(self, node: int, now: int) -> Action | None:
        """Return the fault for a write that is starting, or None for normal latency."""

    def apply(self, node: int, now: int, nth: int) -> Action | None:
        """Return the fault for an apply that is starting, or None for normal latency."""

    def liveness_phase(self, now: int) -> Action:
        """Choose the liveness phase's nodes (a mask) and whether to cut one follower off from the leader."""


def generate_settings(seed: int, nodes: int, seconds: float, strict: bool = True) -> Settings:
    """Generate the settings of a run: mostly the defaults, sometimes with a protection disabled."""
    rng = random.Random(f"{seed}/settings")
    # ``RandomChoices`` recognizes churn by ``pre_vote``, ``check_quorum`` and ``max_append_entries``.
    # Latencies are doubled, so that they are even.
    if rng.random() < 0.2:  # churn: leaders fail while their first entries are replicated one by one
        return Settings(
            seed=seed,
            nodes=nodes,
            duration_us=int(seconds * 1_000_000),
            pre_vote=False,
            check_quorum=False,
            election_ticks=5,
            latency_us=rng.choice((5_000, 10_000)) * 2,
            write_us=rng.choice((200, 1_000)) * 2,
            max_append_entries=1,
            strict=strict,
        )
    base = Settings(
        seed=seed,
        nodes=nodes,
        duration_us=int(seconds * 1_000_000),
        pre_vote=rng.random() < 0.6,
        check_quorum=rng.random() < 0.7,
        election_ticks=rng.choice((3, 5, 10, 10)),
        latency_us=rng.choice((500, 2_000, 10_000)) * 2,
        write_us=rng.choice((200, 1_000, 8_000)) * 2,
        max_append_entries=rng.choice((1, 2, 1024, 1024)),
        max_inflight_appends=rng.choice((1, 3, 256, 256)),
        strict=strict,
    )
    return _with_random_features(base, rng)


def _with_random_features(base: Settings, rng: random.Random) -> Settings:
    """Randomly enable membership changes, snapshots, leases, slow state machines and limits."""
    nodes = base.nodes
    overrides: dict[str, object] = {}
    if nodes > 1 and rng.random() < 0.4:
        # The other nodes are spares, which enables membership changes.
        overrides["voters"] = max(1, nodes - rng.randint(1, 3))
    if rng.random() < 0.35:
        overrides["snapshot_every"] = rng.choice((1, 2, 3, 8))
        overrides["snapshot_keep"] = rng.choice((0, 0, 1, 4))
    if rng.random() < 0.15:
        overrides |= {"lease": True, "check_quorum": True, "election_ticks": rng.choice((5, 10))}
        overrides["drift_permille"] = rng.choice((0, 50, 150))
    if rng.random() < 0.2:
        overrides["apply_us"] = rng.choice((20_000, 150_000))
    if rng.random() < 0.15:  # an entry's data is one to three bytes
        overrides["max_inflight_bytes"] = rng.choice((0, 1, 4, 16))
        overrides["max_uncommitted_bytes"] = rng.choice((0, 3, 12))
    if "lease" in overrides and rng.random() < 0.5:
        overrides["mixed_timing"] = True
    return replace(base, **overrides)


class RandomChoices:
    """Generates actions of the kinds in ``acts`` from the seed, and records them in ``taken``."""

    def __init__(self, settings: Settings, acts: Collection[int] = tuple(ActionKind)) -> None:
        """Draw the fault kinds of the run and their rates. The order of the draws defines each seed's run."""
        self.settings = settings
        self.taken: list[Action] = []
        self._used_times: set[int] = set()  # action times, which must be unique
        self._planned: list[Action] = []  # pending actions, next one last
        self._rng = random.Random(f"{settings.seed}/choices")
        # With these settings, every new leader is deposed while its first entries are in flight.
        self._has_churn = (
            not settings.pre_vote and not settings.check_quorum and settings.max_append_entries == 1
        )
        self._choose_io_faults(acts)
        self._choose_node_faults(acts)
        self._choose_requests(acts)
        if not self._has_churn and self._rng.random() < 0.3:
            self._plan_priorities()

    def _choose_io_faults(self, acts: Collection[int]) -> None:
        """Choose the faults of messages, writes and applies, and their probabilities per event."""
        rng = self._rng
        self._message_faults = [act for act in MESSAGE_FAULTS if rng.random() < 0.6 and act in acts]
        messages_per_fault = rng.choice((12, 40, 150))
        self._message_rate = 1.0 / messages_per_fault if self._message_faults else 0.0
        disk_rate = rng.choice((0.0, 0.02, 0.1))
        self._disk_rate = disk_rate if ActionKind.SLOW_WRITE in acts else 0.0
        # Subtract the faulty message itself. Without message faults, the result is negative, so the sender's
        # countdown never reaches 0.
        self.fault_free_messages = self._events_until_fault(self._message_rate) - 1
        self._writes_until_fault = self._events_until_fault(self._disk_rate)
        self._applies_until_fault = self._events_until_fault(self._disk_rate / 2)

    def _choose_node_faults(self, acts: Collection[int]) -> None:
        """Choose among crashes, partitions, pauses and clock jumps, and how often and where they strike."""
        rng = self._rng
        # Without proposals, as in the first part of the lab, every action is a fault.
        has_only_faults = ActionKind.PROPOSE not in acts
        faults = [act for act in _FAULTS if (rng.random() < 0.6 or has_only_faults) and act in acts]
        if self.settings.lease:  # leases tolerate clock drift, but not jumps or pauses
            faults = [act for act in faults if act not in (ActionKind.PAUSE, ActionKind.HURRY)]
        self._faults = faults
        self._has_crashes = ActionKind.CRASH in faults
        self._fault_share = rng.choice((0.1, 0.25, 0.5)) if faults else 0.0
        if has_only_faults:
            self._fault_share = 1.0
        self._action_gap_us = rng.choice((60_000, 120_000, 250_000))  # the mean time between actions
        # The probability that an action targets the leader.
        self._leader_share = rng.choice((0.2, 0.5, 0.8))
        self._has_long_delays = rng.random() < 0.3  # of the order of election timeouts
        # The probability that a fault follows an election; see ``elected``.
        self._depose_rate = rng.choice((0.0, 0.0, 0.4, 0.8)) if faults else 0.0

    def _choose_requests(self, acts: Collection[int]) -> None:
        """Choose the probabilities of configuration changes, leadership transfers and reads."""
        rng = self._rng
        has_spares = 0 < self.settings.voters < self.settings.nodes
        self._change_share = rng.choice((0.1, 0.3, 0.5)) if has_spares else 0.0
        transfer_share = 0.0 if self._has_churn else rng.choice((0.0, 0.0, 0.1, 0.2))
        self._transfer_share = transfer_share if ActionKind.TRANSFER in acts else 0.0
        read_share = 0.35 if self._has_churn else rng.choice((0.35, 0.35, 0.7))
        self._read_share = read_share if ActionKind.READ in acts else 0.0

    def _events_until_fault(self, rate: float) -> int:
        """Return the count of events up to and including the next faulty one. Each fails at ``rate``."""
        if rate <= 0.0:
            return -1  # a countdown from here never reaches 0
        count = 1
        random_ = self._rng.random
        while random_() >= rate:
            count += 1
        return count

    def _random_delay_us(self) -> int:
        """Return a delay of 2 ms to 0.8 s, or to 6 s in a run with long delays. Most are short."""
        max_units = 3_000 if self._has_long_delays else 400  # of 2 ms
        skewed_limit = max(1, int(max_units * self._rng.random() ** 3))
        return 2_000 * self._rng.randint(1, skewed_limit)

    def _random_node(self, leader: int) -> int:
        """Return ``leader`` with the run's preference for it, or else any node. 0 means no preference."""
        if leader and self._rng.random() < self._leader_share:
            return leader
        return self._rng.randint(1, self.settings.nodes)

    def _record(self, action: Action) -> Action:
        """Add an action to ``taken``, and return it."""
        self.taken.append(action)
        return action

    def next_action(self, now: int, leader: int) -> Action | None:
        """Return the next planned action if it is due first, or else a random request or fault.

        None means that the fault phase ends before the next action.
        """
        rng = self._rng
        at = now + int(rng.expovariate(1.0) * self._action_gap_us)
        if self._planned and self._planned[-1].at <= at:
            planned = self._planned.pop()
            # An earlier action may have taken the planned time, or may have been moved beyond it.
            planned = replace(planned, at=self._unique_time(max(now, planned.at)))
            return self._record(planned) if planned.at < self.settings.duration_us else None
        at = self._unique_time(at)
        if at >= self.settings.duration_us:
            return None
        if self._change_share and rng.random() < self._change_share:
            return self._record(self._random_change(at, leader))
        if self._transfer_share and rng.random() < self._transfer_share:
            target = rng.randint(0, self.settings.nodes)
            return self._record(Action(ActionKind.TRANSFER, at, self._random_node(leader), target))
        if rng.random() >= self._fault_share:
            act = ActionKind.READ if rng.random() < self._read_share else ActionKind.PROPOSE
            return self._record(Action(act, at, self._random_node(leader)))
        return self._record(self._random_fault(rng.choice(self._faults), at, leader))

    def _plan(self, actions: list[Action]) -> None:
        """Let ``next_action`` return these actions at their times."""
        self._planned = sorted([*self._planned, *actions], key=lambda action: -action.at)

    def _plan_priorities(self) -> None:
        """Give each node an initial message delay, and plan 1 to 5 priority changes.

        PCT (Burckhardt et al. 2010) assigns thread priorities and changes them at a few points. Nodes share
        no scheduler, so a lower priority is modeled as slower message delivery.
        """
        rng = self._rng
        settings = self.settings
        delays = [settings.latency_us * factor for factor in (0, 1, 3, 10, 30, 100)]
        actions = [
            Action(ActionKind.PRIORITY, 1, node, rng.choice(delays)) for node in range(1, settings.nodes + 1)
        ]
        for _ in range(rng.randint(1, 5)):
            at = rng.randrange(settings.duration_us)
            actions.append(
                Action(ActionKind.PRIORITY, at, rng.randint(1, settings.nodes), rng.choice(delays))
            )
        self._plan(actions)

    def _random_change(self, at: int, leader: int) -> Action:
        """Return a configuration change or the first action of a multi-step membership scenario."""
        rng = self._rng
        settings = self.settings
        proposer = leader or self._random_node(leader)
        implicit = TransitionKind.IMPLICIT
        explicit = TransitionKind.EXPLICIT
        draw = rng.random()
        spares = range(settings.voters + 1, settings.nodes + 1)
        if draw < 0.15 and leader:
            return self._grow_during_stall(at, proposer)
        if draw < 0.35 and leader:
            return self._rejoin_wiped(at, proposer, rng.choice(spares))
        if draw < 0.55:
            changes = tuple([self._random_single_change() for _ in range(rng.randint(2, 3))])
            transition = rng.choice((TransitionKind.AUTO, implicit, implicit, explicit))
            return Action(ActionKind.CHANGE, at, proposer, pack_changes(changes), transition)
        if draw < 0.6:  # an empty change leaves the joint configuration
            return Action(ActionKind.CHANGE, at, proposer)
        transition = TransitionKind.AUTO if rng.random() < 0.8 else rng.choice((implicit, explicit))
        return Action(
            ActionKind.CHANGE, at, proposer, pack_changes((self._random_single_change(),)), transition
        )

    def _random_single_change(self) -> Change:
        kinds = (ChangeKind.ADD_VOTER, ChangeKind.ADD_VOTER, ChangeKind.REMOVE, ChangeKind.ADD_LEARNER)
        return Change(self._rng.choice(kinds), self._rng.randint(1, self.settings.nodes))

    def _grow_during_stall(self, at: int, proposer: int) -> Action:
        """Stall one state machine while voters are added one by one, then trigger an election.

        Return the first action, and plan the others.
        """
        rng = self._rng
        settings = self.settings
        stalled_node = rng.randint(1, settings.voters)
        actions = [Action(ActionKind.STALL, at, stalled_node, 2_000 * rng.choice((100, 300, 1000)))]
        for node in rng.sample(range(1, settings.nodes + 1), settings.nodes):
            at += rng.randint(2, 12) * settings.latency_us
            change = pack_changes((Change(ChangeKind.ADD_VOTER, node),))
            actions.append(Action(ActionKind.CHANGE, at, proposer, change))
        at += rng.randint(0, 12) * settings.latency_us
        actions.append(
            Action(
                ActionKind.HURRY, at, stalled_node, _ELECTION_TIMEOUT_TICKS, rng.randint(0, settings.nodes)
            )
        )
        self._plan(actions[1:])
        return actions[0]

    def _rejoin_wiped(self, at: int, proposer: int, node: int) -> Action:
        """Add a learner, remove it, wipe its disk, add it again and try to promote it.

        Return the first action, and plan the others.
        """
        rng = self._rng
        latency_us = self.settings.latency_us
        wipe = None  # the only step that is not a configuration change
        steps = (
            ChangeKind.ADD_LEARNER,
            ChangeKind.REMOVE,
            wipe,
            ChangeKind.ADD_LEARNER,
            ChangeKind.ADD_VOTER,
        )
        actions = []
        for kind in steps:
            if kind is None:
                actions.append(Action(ActionKind.WIPE, at, node, 2_000 * rng.choice((1, 5, 50))))
            else:
                actions.append(Action(ActionKind.CHANGE, at, proposer, pack_changes((Change(kind, node),))))
            at += rng.randint(2 * latency_us, 40 * latency_us)
        self._plan(actions[1:])
        return actions[0]

    def _unique_time(self, at: int) -> int:
        """Reserve and return the first odd time after ``at`` that no other action has."""
        at = (at + 1) | 1
        while at in self._used_times:
            at += 2
        self._used_times.add(at)
        return at

    def elected(self, now: int, leader: int) -> tuple[Action, ...]:
        """Often fail the new leader while its first entries are in flight, and trigger the next election."""
        if self._has_churn:
            return self._depose(now, leader)
        rng = self._rng
        latency_us = self.settings.latency_us
        if rng.random() >= self._depose_rate:
            return ()
        fault_time = now + rng.randint(0, 10 * latency_us)
        act = rng.choice(self._faults)
        if act == ActionKind.HURRY:
            fault = self._random_timeout(fault_time)
        else:
            fault = self._random_fault(act, self._unique_time(fault_time), leader)
            # The ``node`` of a partition is a bit mask, so only the other faults are redirected to the
            # leader.
            if act != ActionKind.PARTITION:
                fault = replace(fault, node=leader)
        timeout = self._random_timeout(fault_time + rng.randint(latency_us, 20 * latency_us))
        return self._record(fault), self._record(timeout)

    def _random_timeout(self, after: int) -> Action:
        """Return a clock jump that fires the election timeout of a random node, just after a given time."""
        node = self._rng.randint(1, self.settings.nodes)
        return Action(ActionKind.HURRY, self._unique_time(after), node, amount=_ELECTION_TIMEOUT_TICKS)

    def _depose(self, now: int, leader: int) -> tuple[Action, ...]:
        """Partition the leader away, alone or with one other node, and trigger an election."""
        rng = self._rng
        latency_us = self.settings.latency_us
        fault_time = now + rng.randint(0, 8 * latency_us)
        side = {leader}
        if rng.random() < 0.5:
            side.add(rng.randint(1, self.settings.nodes))
        duration_us = 2_000 * rng.randint(20, 200)
        direction = rng.choice((0, 0, CUT_FROM_SIDE, CUT_TO_SIDE))
        cut = Action(
            ActionKind.PARTITION, self._unique_time(fault_time), mask_of(side), duration_us, direction
        )
        timeout = self._random_timeout(fault_time + rng.randint(0, 6 * latency_us))
        return self._record(cut), self._record(timeout)

    def _random_fault(self, act: ActionKind, at: int, leader: int) -> Action:
        """Return a CRASH, PAUSE, HURRY or PARTITION with random values. All but HURRY prefer the leader."""
        rng = self._rng
        nodes = self.settings.nodes
        if act == ActionKind.CRASH:
            downtime_us = 2_000 * rng.choice((10, 100, 400, 900))
            # ``extra`` selects what survives the crash; see ``World.stop``.
            return Action(act, at, self._random_node(leader), downtime_us, extra=rng.randint(0, 5))
        if act == ActionKind.PAUSE:
            return Action(act, at, self._random_node(leader), amount=2_000 * rng.randint(20, 700))
        if act == ActionKind.HURRY:
            second_node = rng.randint(1, nodes) if rng.random() < 0.5 else 0
            return Action(act, at, rng.randint(1, nodes), amount=rng.choice((5, 10, 20)), extra=second_node)
        side = {self._random_node(leader)}
        for _ in range(rng.randint(0, nodes // 2)):
            side.add(rng.randint(1, nodes))
        duration_us = 2_000 * rng.randint(50, 1500)
        direction = rng.choice((0, 0, 0, CUT_FROM_SIDE, CUT_TO_SIDE))
        return Action(act, at, mask_of(side), duration_us, direction)

    def message(self, link: int, now: int, nth: int) -> Action | None:
        """Return a fault for this message, and choose how many messages pass before the next fault."""
        self.fault_free_messages = self._events_until_fault(self._message_rate) - 1
        act = self._rng.choice(self._message_faults)
        delay_us = 0 if act == ActionKind.DROP else self._random_delay_us()
        return self._record(Action(act, now, link, delay_us, extra=nth))

    def write(self, node: int, now: int) -> Action | None:
        """Count a write. If the next disk fault is due, return a crash during the write, or a delay."""
        self._writes_until_fault -= 1
        if self._writes_until_fault:
            return None
        self._writes_until_fault = self._events_until_fault(self._disk_rate)
        rng = self._rng
        if self._has_crashes and rng.random() < 0.5:
            downtime_us = 2_000 * rng.choice((1, 5, 50, 400))
            return self._record(Action(ActionKind.CRASH_WRITE, now, node, downtime_us, rng.randint(0, 5)))
        return self._record(Action(ActionKind.SLOW_WRITE, now, node, self._random_delay_us()))

    def apply(self, node: int, now: int, nth: int) -> Action | None:
        """Count an apply. If the next fault of a state machine is due, return a delay."""
        self._applies_until_fault -= 1
        if self._applies_until_fault:
            return None
        self._applies_until_fault = self._events_until_fault(self._disk_rate / 2)
        return self._record(Action(ActionKind.SLOW_APPLY, now, node, self._random_delay_us(), nth))

    def liveness_phase(self, now: int) -> Action:
        """Choose a random majority. If PreVote and CheckQuorum are on, sometimes test leader stability."""
        nodes = self.settings.nodes
        size = self._rng.randint(nodes // 2 + 1, nodes)
        majority = self._rng.sample(range(1, nodes + 1), size)
        has_stable_leader = self.settings.pre_vote and self.settings.check_quorum
        tests_stability = has_stable_leader and self._rng.random() < 0.25
        return self._record(Action(ActionKind.FINALE, now, mask_of(majority), extra=int(tests_stability)))


class FixedChoices:
    """Replays exactly the actions of a schedule."""

    def __init__(self, schedule: Schedule) -> None:
        """Divide the actions into those that happen at their times, and those that wait for an event."""
        self.taken: list[Action] = list(schedule.actions)
        self.fault_free_messages = 0
        self._timed: list[Action] = []  # next one last
        self._armed: dict[tuple[int, int], list[Action]] = {}  # by group and link or node, next one last
        self._liveness_phase: Action | None = None
        self._nodes = schedule.settings.nodes
        for action in schedule.actions:
            act = action.act
            if act == ActionKind.FINALE:
                self._liveness_phase = action
            elif act not in ARMED_ACTIONS:
                self._timed.append(action)
            else:
                key = (_GROUPS.get(act, act), action.node)
                self._armed.setdefault(key, []).append(action)
        self._timed.sort(key=lambda action: -action.at)
        for waiting in self._armed.values():
            waiting.sort(key=lambda action: (-action.at, -action.extra))

    def next_action(self, now: int, leader: int) -> Action | None:
        return self._timed.pop() if self._timed else None

    def elected(self, now: int, leader: int) -> tuple[Action, ...]:
        return ()

    def _pop_armed(self, group: ActionKind, target: int, now: int, nth: int) -> Action | None:
        """Remove and return the first action of ``group`` for the link or node ``target``, if it is due.

        It is due from its time on. At exactly that time, it lets ``extra`` events pass first, and ``nth`` is
        the number of this event among them. The ``extra`` of a CRASH_WRITE has another meaning: what
        survives.
        """
        armed = self._armed.get((group, target))
        if not armed:
            return None
        first = armed[-1]
        events_to_skip = 0 if first.act == ActionKind.CRASH_WRITE else first.extra  # see ``ARMED_ACTIONS``
        if first.at > now or (first.at == now and nth < events_to_skip):
            return None
        return armed.pop()

    def message(self, link: int, now: int, nth: int) -> Action | None:
        return self._pop_armed(ActionKind.DROP, link, now, nth)

    def write(self, node: int, now: int) -> Action | None:
        return self._pop_armed(ActionKind.SLOW_WRITE, node, now, nth=0)

    def apply(self, node: int, now: int, nth: int) -> Action | None:
        return self._pop_armed(ActionKind.SLOW_APPLY, node, now, nth)

    def liveness_phase(self, now: int) -> Action:
        if self._liveness_phase is not None:
            return self._liveness_phase
        return Action(ActionKind.FINALE, now, mask_of(range(1, self._nodes + 1)))
