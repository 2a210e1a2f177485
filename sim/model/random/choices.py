"""Sources of actions: generated from a seed, or replayed from a schedule.

Both implement the same interface, so a recorded run and its replay take the same path. Generation uses swarm
testing: each seed first selects which fault kinds occur and how often, because runs with few kinds reach
deeper states than runs with all of them.

Some runs also assign node priorities, as in PCT: messages to a low-priority node take longer, and the
priorities change at a few random times.

Source: Groce et al. 2012, "Swarm testing"; Burckhardt et al. 2010, "A randomized scheduler with probabilistic
guarantees of finding bugs" (PCT).
"""

from __future__ import annotations

import random
from collections.abc import Collection
from typing import Protocol

from msgspec.structs import replace

from tercet.core.raft import Change, ChangeKind, TransitionKind

from .schedule import ARMED_ACTIONS, Action, ActionKind, Schedule, Settings, pack_changes

__all__ = ["Choices", "FixedChoices", "RandomChoices", "generate_settings"]

_MESSAGE_FAULTS = (ActionKind.DROP, ActionKind.DUPLICATE, ActionKind.DELAY)
_FAULTS = (ActionKind.CRASH, ActionKind.PARTITION, ActionKind.PAUSE, ActionKind.HURRY)
_GROUPS: dict[int, int] = {  # action kinds that share a decision point
    ActionKind.DUPLICATE: ActionKind.DROP,
    ActionKind.DELAY: ActionKind.DROP,
    ActionKind.CRASH_WRITE: ActionKind.SLOW_WRITE,
}


class Choices(Protocol):
    """The nondeterministic decisions of a run. ``nth`` numbers simultaneous events on a link or node from
    0.
    """

    taken: list[Action]  # all actions returned so far, in order
    fault_free_messages: (
        int  # fault-free messages remaining; while nonzero, the sender decrements it and skips ``message``
    )

    def next_action(self, now: int, leader: int) -> Action | None:
        """Return the next action after ``now``, or None if there are no more. ``leader`` is 0 if there is
        none.
        """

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
    plain = Settings(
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
    return _with_features(plain, rng)


def _with_features(plain: Settings, rng: random.Random) -> Settings:
    """Randomly enable membership changes, snapshots, leases, slow state machines and limits."""
    nodes = plain.nodes
    changes: dict[str, object] = {}
    if nodes > 1 and rng.random() < 0.4:
        changes["voters"] = max(1, nodes - rng.randint(1, 3))
    if rng.random() < 0.35:
        changes["snapshot_every"] = rng.choice((1, 2, 3, 8))
        changes["snapshot_keep"] = rng.choice((0, 0, 1, 4))
    if rng.random() < 0.15:
        changes |= {"lease": True, "check_quorum": True, "election_ticks": rng.choice((5, 10))}
        changes["drift_permille"] = rng.choice((0, 50, 150))
    if rng.random() < 0.2:
        changes["apply_us"] = rng.choice((20_000, 150_000))
    if rng.random() < 0.15:  # an entry's data is one to three bytes
        changes["max_inflight_bytes"] = rng.choice((0, 1, 4, 16))
        changes["max_uncommitted_bytes"] = rng.choice((0, 3, 12))
    if "lease" in changes and rng.random() < 0.5:
        changes["mixed_timing"] = True
    return replace(plain, **changes)


class RandomChoices:
    """Generates actions of the kinds in ``acts`` from the seed, and records them in ``taken``."""

    def __init__(self, settings: Settings, acts: Collection[int] = tuple(ActionKind)) -> None:
        self.settings = settings
        self.taken: list[Action] = []
        rng = self._rng = random.Random(f"{settings.seed}/choices")
        self._message_faults = [act for act in _MESSAGE_FAULTS if rng.random() < 0.6 and act in acts]
        mean = rng.choice((12, 40, 150))
        self._message_rate = 1.0 / mean if self._message_faults else 0.0
        self._disk_rate = rng.choice((0.0, 0.02, 0.1)) * (ActionKind.SLOW_WRITE in acts)
        self.fault_free_messages = self._gap(self._message_rate) - 1
        self._until_write = self._gap(self._disk_rate)
        self._until_apply = self._gap(self._disk_rate / 2)
        no_proposals = ActionKind.PROPOSE not in acts
        faults = [act for act in _FAULTS if (rng.random() < 0.6 or no_proposals) and act in acts]
        if settings.lease:  # leases tolerate clock drift, but not jumps or pauses
            faults = [act for act in faults if act not in (ActionKind.PAUSE, ActionKind.HURRY)]
        self._faults = faults
        self._crashes = ActionKind.CRASH in faults
        self._fault_share = rng.choice((0.1, 0.25, 0.5)) if faults else 0.0
        if no_proposals:
            self._fault_share = 1.0
        self._action_gap_us = rng.choice((60_000, 120_000, 250_000))
        self._leader_share = rng.choice((0.2, 0.5, 0.8))
        self._long = rng.random() < 0.3  # delays of the order of election timeouts
        self._depose_rate = rng.choice((0.0, 0.0, 0.4, 0.8)) if faults else 0.0
        self._churn = not settings.pre_vote and not settings.check_quorum and settings.max_append_entries == 1
        self._used_times: set[int] = set()  # action times, which must be unique
        self._changes = rng.choice((0.1, 0.3, 0.5)) if 0 < settings.voters < settings.nodes else 0.0
        self._transfers = (
            0.0 if self._churn else rng.choice((0.0, 0.0, 0.1, 0.2)) * (ActionKind.TRANSFER in acts)
        )
        self._reads = (0.35 if self._churn else rng.choice((0.35, 0.35, 0.7))) * (ActionKind.READ in acts)
        self._planned: list[Action] = []  # pending actions, next one last
        if not self._churn and rng.random() < 0.3:
            self._plan_priorities()

    def _gap(self, rate: float) -> int:
        if rate <= 0.0:
            return -1  # never reaches 0
        gap = 1
        random_ = self._rng.random
        while random_() >= rate:
            gap += 1
        return gap

    def _delay(self) -> int:
        top = 3_000 if self._long else 400
        return 2_000 * self._rng.randint(1, max(1, int(top * self._rng.random() ** 3)))

    def _node(self, leader: int) -> int:
        if leader and self._rng.random() < self._leader_share:
            return leader
        return self._rng.randint(1, self.settings.nodes)

    def _take(self, action: Action) -> Action:
        self.taken.append(action)
        return action

    def next_action(self, now: int, leader: int) -> Action | None:
        rng = self._rng
        at = now + int(rng.expovariate(1.0) * self._action_gap_us)
        if self._planned and self._planned[-1].at <= at:
            planned = self._planned.pop()
            planned = replace(planned, at=self._unique_time(max(now, planned.at)))
            return self._take(planned) if planned.at < self.settings.duration_us else None
        at = self._unique_time(at)
        if at >= self.settings.duration_us:
            return None
        if self._changes and rng.random() < self._changes:
            return self._take(self._change(at, leader))
        if self._transfers and rng.random() < self._transfers:
            target = rng.randint(0, self.settings.nodes)
            return self._take(Action(ActionKind.TRANSFER, at, self._node(leader), target))
        if rng.random() >= self._fault_share:
            act = ActionKind.READ if rng.random() < self._reads else ActionKind.PROPOSE
            return self._take(Action(act, at, self._node(leader)))
        return self._take(self._fault(rng.choice(self._faults), at, leader))

    def _plan(self, acts: list[Action]) -> None:
        self._planned = sorted([*self._planned, *acts], key=lambda act: -act.at)

    def _plan_priorities(self) -> None:
        """Give each node an initial message delay, and plan 1 to 5 priority changes.

        PCT (Burckhardt et al. 2010) assigns thread priorities and changes them at a few points. Nodes share
        no scheduler, so a lower priority is modeled as slower message delivery.
        """
        rng = self._rng
        settings = self.settings
        steps = [settings.latency_us * factor for factor in (0, 1, 3, 10, 30, 100)]
        acts = [
            Action(ActionKind.PRIORITY, 1, node, rng.choice(steps)) for node in range(1, settings.nodes + 1)
        ]
        for _ in range(rng.randint(1, 5)):
            at = rng.randrange(settings.duration_us)
            acts.append(Action(ActionKind.PRIORITY, at, rng.randint(1, settings.nodes), rng.choice(steps)))
        self._plan(acts)

    def _change(self, at: int, leader: int) -> Action:
        """Return a configuration change or the first action of a multi-step membership scenario."""
        rng = self._rng
        settings = self.settings
        where = leader or self._node(leader)
        draw = rng.random()
        spares = range(settings.voters + 1, settings.nodes + 1)
        if draw < 0.15 and leader:
            return self._grow_during_stall(at, where)
        if draw < 0.35 and leader:
            return self._rejoin_wiped(at, where, rng.choice(spares))
        if draw < 0.55:
            changes = tuple([self._one_change() for _ in range(rng.randint(2, 3))])
            return Action(ActionKind.CHANGE, at, where, pack_changes(changes), rng.choice((0, 1, 1, 2)))
        if draw < 0.6:
            return Action(ActionKind.CHANGE, at, where)
        transition = TransitionKind.AUTO if rng.random() < 0.8 else rng.choice((1, 2))
        return Action(ActionKind.CHANGE, at, where, pack_changes((self._one_change(),)), transition)

    def _one_change(self) -> Change:
        kinds = (ChangeKind.ADD_VOTER, ChangeKind.ADD_VOTER, ChangeKind.REMOVE, ChangeKind.ADD_LEARNER)
        return Change(self._rng.choice(kinds), self._rng.randint(1, self.settings.nodes))

    def _grow_during_stall(self, at: int, where: int) -> Action:
        """Stall one state machine while voters are added one by one, then trigger an election."""
        rng = self._rng
        settings = self.settings
        behind = rng.randint(1, settings.voters)
        acts = [Action(ActionKind.STALL, at, behind, 2_000 * rng.choice((100, 300, 1000)))]
        for node in rng.sample(range(1, settings.nodes + 1), settings.nodes):
            at += rng.randint(2, 12) * settings.latency_us
            change = pack_changes((Change(ChangeKind.ADD_VOTER, node),))
            acts.append(Action(ActionKind.CHANGE, at, where, change))
        at += rng.randint(0, 12) * settings.latency_us
        acts.append(Action(ActionKind.HURRY, at, behind, 20, rng.randint(0, settings.nodes)))
        self._plan(acts[1:])
        return acts[0]

    def _rejoin_wiped(self, at: int, where: int, node: int) -> Action:
        """Add a learner, remove it, wipe its disk, add it again and try to promote it."""
        rng = self._rng
        step = self.settings.latency_us
        learn = ChangeKind.ADD_LEARNER
        kinds = (learn, ChangeKind.REMOVE, None, learn, ChangeKind.ADD_VOTER)
        acts = []
        for kind in kinds:
            change = 0 if kind is None else pack_changes((Change(kind, node),))
            if kind is None:
                acts.append(Action(ActionKind.WIPE, at, node, 2_000 * rng.choice((1, 5, 50))))
            else:
                acts.append(Action(ActionKind.CHANGE, at, where, change))
            at += rng.randint(2 * step, 40 * step)
        self._plan(acts[1:])
        return acts[0]

    def _unique_time(self, at: int) -> int:
        at = (at + 1) | 1
        while at in self._used_times:
            at += 2
        self._used_times.add(at)
        return at

    def elected(self, now: int, leader: int) -> tuple[Action, ...]:
        """Often fail the new leader while its first entries are in flight, and trigger the next election."""
        rng = self._rng
        step = self.settings.latency_us
        if self._churn:
            return self._depose(now, leader, step)
        if rng.random() >= self._depose_rate:
            return ()
        fault_time = now + rng.randint(0, 10 * step)
        act = rng.choice(self._faults)
        if act == ActionKind.HURRY:
            fault = Action(act, self._unique_time(fault_time), rng.randint(1, self.settings.nodes), 20)
        else:
            fault = self._fault(act, self._unique_time(fault_time), leader)
            if act != ActionKind.PARTITION:
                fault = replace(fault, node=leader)
        after = self._unique_time(fault_time + rng.randint(step, 20 * step))
        successor = Action(ActionKind.HURRY, after, rng.randint(1, self.settings.nodes), 20)
        return self._take(fault), self._take(successor)

    def _depose(self, now: int, leader: int, step: int) -> tuple[Action, ...]:
        """Partition the leader away, alone or with one other node, and trigger an election."""
        rng = self._rng
        fault_time = now + rng.randint(0, 8 * step)
        mask = 1 << leader
        if rng.random() < 0.5:
            mask |= 1 << rng.randint(1, self.settings.nodes)
        span = 2_000 * rng.randint(20, 200)
        cut = Action(
            ActionKind.PARTITION, self._unique_time(fault_time), mask, span, rng.choice((0, 0, 1, 2))
        )
        after = self._unique_time(fault_time + rng.randint(0, 6 * step))
        successor = Action(ActionKind.HURRY, after, rng.randint(1, self.settings.nodes), 20)
        return self._take(cut), self._take(successor)

    def _fault(self, act: ActionKind, at: int, leader: int) -> Action:
        rng = self._rng
        if act == ActionKind.CRASH:
            down = 2_000 * rng.choice((10, 100, 400, 900))
            return Action(act, at, self._node(leader), down, rng.randint(0, 5))
        if act == ActionKind.PAUSE:
            return Action(act, at, self._node(leader), 2_000 * rng.randint(20, 700))
        if act == ActionKind.HURRY:
            other = rng.randint(1, self.settings.nodes) if rng.random() < 0.5 else 0
            return Action(act, at, self._node(0), rng.choice((5, 10, 20)), other)
        nodes = self.settings.nodes
        mask = 1 << self._node(leader)
        for _ in range(rng.randint(0, nodes // 2)):
            mask |= 1 << rng.randint(1, nodes)
        return Action(act, at, mask, 2_000 * rng.randint(50, 1500), rng.choice((0, 0, 0, 1, 2)))

    def message(self, link: int, now: int, nth: int) -> Action | None:
        self.fault_free_messages = self._gap(self._message_rate) - 1
        act = self._rng.choice(self._message_faults)
        return self._take(Action(act, now, link, 0 if act == ActionKind.DROP else self._delay(), nth))

    def write(self, node: int, now: int) -> Action | None:
        self._until_write -= 1
        if self._until_write:
            return None
        self._until_write = self._gap(self._disk_rate)
        rng = self._rng
        if self._crashes and rng.random() < 0.5:
            down = 2_000 * rng.choice((1, 5, 50, 400))
            return self._take(Action(ActionKind.CRASH_WRITE, now, node, down, rng.randint(0, 5)))
        return self._take(Action(ActionKind.SLOW_WRITE, now, node, self._delay()))

    def apply(self, node: int, now: int, nth: int) -> Action | None:
        self._until_apply -= 1
        if self._until_apply:
            return None
        self._until_apply = self._gap(self._disk_rate / 2)
        return self._take(Action(ActionKind.SLOW_APPLY, now, node, self._delay(), nth))

    def liveness_phase(self, now: int) -> Action:
        nodes = self.settings.nodes
        size = self._rng.randint(nodes // 2 + 1, nodes)
        mask = sum(1 << node for node in self._rng.sample(range(1, nodes + 1), size))
        fault_free_messages = self.settings.pre_vote and self.settings.check_quorum
        return self._take(
            Action(ActionKind.FINALE, now, mask, 0, int(fault_free_messages and self._rng.random() < 0.25))
        )


class FixedChoices:
    """Replays exactly the actions of a schedule."""

    def __init__(self, schedule: Schedule) -> None:
        self.taken: list[Action] = list(schedule.actions)
        self.fault_free_messages = 0
        self._acts: list[Action] = []
        self._waiting: dict[tuple[int, int], list[Action]] = {}  # by group and link or node, next one last
        self._liveness_phase: Action | None = None
        self._nodes = schedule.settings.nodes
        for action in schedule.actions:
            act = action.act
            if act == ActionKind.FINALE:
                self._liveness_phase = action
            elif act not in ARMED_ACTIONS:
                self._acts.append(action)
            else:
                key = (_GROUPS.get(act, act), action.node)
                self._waiting.setdefault(key, []).append(action)
        self._acts.sort(key=lambda action: -action.at)
        for waiting in self._waiting.values():
            waiting.sort(key=lambda action: (-action.at, -action.extra))

    def next_action(self, now: int, leader: int) -> Action | None:
        return self._acts.pop() if self._acts else None

    def elected(self, now: int, leader: int) -> tuple[Action, ...]:
        return ()

    def _next(self, group: ActionKind, position: int, now: int, nth: int) -> Action | None:
        waiting = self._waiting.get((group, position))
        if not waiting:
            return None
        first = waiting[-1]
        if first.at > now or (first.at == now and first.extra > nth and first.act != ActionKind.CRASH_WRITE):
            return None
        return waiting.pop()

    def message(self, link: int, now: int, nth: int) -> Action | None:
        return self._next(ActionKind.DROP, link, now, nth)

    def write(self, node: int, now: int) -> Action | None:
        return self._next(ActionKind.SLOW_WRITE, node, now, 0)

    def apply(self, node: int, now: int, nth: int) -> Action | None:
        return self._next(ActionKind.SLOW_APPLY, node, now, nth)

    def liveness_phase(self, now: int) -> Action:
        if self._liveness_phase is not None:
            return self._liveness_phase
        return Action(ActionKind.FINALE, now, (2 << self._nodes) - 2)
