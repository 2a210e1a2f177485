"""The incarnation rule in the model checker's random search, also after a majority has lost its disks."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from tercet.core import incarnation_rule as rule
from tercet.core.command import Command, encode_command
from tercet.core.incarnation import NO_INCARNATION, Claim, Incarnation, Relation, compare
from tercet.core.raft import Effects, Entry, Event, Message, Propose, Receive
from tercet.sim.checkers.invariants import Invariants, RuleViolation
from tercet.sim.model.disk import Disk, Survival
from tercet.sim.model.random.choices import RandomChoices, generate_settings
from tercet.sim.model.random.schedule import Action, ActionKind, CrashOutcome, mask_of
from tercet.sim.model.random.search import run_world
from tercet.sim.model.random.world import ModelMember, World

SEEDS = range(300)


def claim_of(node: ModelMember) -> Claim:
    return rule.claim_of(replace(node.state, applied_index=0), NO_INCARNATION)


class GuardedWorld(World):
    """Three voters that apply the rule as a member does, without snapshots, which have no state here."""

    def __init__(self, seed: int) -> None:
        settings = replace(generate_settings(seed, nodes=3, seconds=8), voters=0, snapshot_every=0)
        super().__init__(settings, RandomChoices(settings))
        self.proposals = 0
        # By identity, because two histories can have equal messages and entries. The values keep them alive.
        self._sent: dict[int, tuple[Message, Claim]] = {}
        self._written: dict[int, tuple[Entry, int]] = {}

    def _send(self, node_id: int, messages: Sequence[Message]) -> None:
        claim = claim_of(self.nodes[node_id])
        self._sent |= {id(message): (message, claim) for message in messages}
        super()._send(node_id, messages)

    def step(self, node: ModelMember, event: Event) -> None:
        foreigner = None
        if isinstance(event, Receive):
            own = claim_of(node)
            _, claim = self._sent[id(event.message)]
            if not rule.accepts(own, node.state.log, claim, event.message):
                return
            if own.is_committed and claim.incarnation.id != own.incarnation.id:
                foreigner = event.message.sender
        if node.state.leadership and rule.needs_proposal(event) and not claim_of(node).incarnation.id:
            self.proposals += 1
            proposal = Incarnation(self.proposals).encode()
            super().step(node, Propose((encode_command(Command.INCARNATION, 0, 0, proposal),)))
        before = node.state
        super().step(node, event)
        if node.state.voted_for == foreigner != before.voted_for:
            raise RuleViolation("votes", f"member {node.node_id} votes for a log without its incarnation")
        if node.state.leader_id == foreigner != before.leader_id:
            raise RuleViolation("follows", f"member {node.node_id} follows a log without its incarnation")

    def _run_effects(self, node: ModelMember, effects: Effects) -> None:
        for entry in effects.entries:
            if entry.data:
                own_id = claim_of(node).incarnation.id
                _, writer_id = self._written.setdefault(id(entry), (entry, own_id))
                if not own_id or writer_id != own_id:
                    raise RuleViolation(
                        "mixes", f"member {node.node_id} stores {entry} of another incarnation"
                    )
        super()._run_effects(node, effects)


class NoInvariants(Invariants):
    """Raft's invariants hold only within one history."""

    def observe(self, *_: object) -> None:
        pass

    restarted = read_confirmed = observe


class LostMajority(GuardedWorld):
    """Nodes 2 and 3 lose their disks soon after node 1 has stored an incarnation, and are cut off from it."""

    def perform(self, action: Action) -> None:
        super().perform(action)
        if type(self.invariants) is Invariants and any(entry.data for entry in self.nodes[1].disk.entries):
            self.invariants = NoInvariants()
            self.drop_in_flight(lambda _: True)
            for node in self.nodes[2:]:
                self.stop(node, CrashOutcome(Survival.NOTHING))
                node.disk = Disk()
                node.applied = 0
                self.start(node)
            duration_us = self.settings.seed % 4 * 1_000_000
            super().perform(Action(ActionKind.PARTITION, self.now, mask_of([1]), duration_us))


def violation_after_lost_majority(seed: int) -> str:
    return run_world(LostMajority(seed), end=lambda _: None).rule


@pytest.mark.costly
def test_histories_do_not_mix_after_a_majority_has_lost_its_disks() -> None:
    for seed in SEEDS:
        assert violation_after_lost_majority(seed) in ("", "corruption"), seed  # Raft notices some lost disks


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("name", "planted", "violation"),
    [
        ("accepts", lambda *_: True, "mixes"),
        ("_LEADING", (), "votes"),
        ("_LEADING", (), "follows"),
        ("_positions", lambda _: [], "mixes"),
    ],
)
def test_each_part_of_the_rule_is_needed(
    name: str, planted: object, violation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rule, name, planted)
    assert violation in map(violation_after_lost_majority, SEEDS)


@pytest.mark.costly
def test_one_history_is_safe_and_live_although_several_leaders_propose_an_incarnation() -> None:
    contested = 0
    for seed in (*SEEDS, 1268):  # without PreVote, a node that lacks the incarnation has the highest term
        world = GuardedWorld(seed)
        result = run_world(world)
        assert result.valid, (seed, result.text)
        contested += world.proposals > 1
    assert contested


def test_ancestry_orders_incarnations_before_the_clocks_do() -> None:
    restored = Incarnation(1, origin=7, created_at=100)
    recovered = restored.recovered(2, now=50).recovered(3, now=40)
    restored_again = Incarnation(4, origin=7, created_at=200)
    own = Claim(restored, is_committed=True)
    for later, without_clock in ((recovered, Relation.SUCCESSOR), (restored_again, Relation.FOREIGN)):
        other = Claim(later, is_committed=True)
        assert compare(own, other) is without_clock
        assert compare(own, other, by_clock=True) is Relation.SUCCESSOR
        assert compare(other, own, by_clock=True) is Relation.PREDECESSOR
    bootstrapped = Claim(Incarnation(5, created_at=300), is_committed=True)
    assert compare(own, bootstrapped, by_clock=True) is Relation.FOREIGN
