"""Run one or two rounds of a double barrier, whose parties lose responses and connections.

The order of entries and exits is checked at the end, unless the barrier has raised an error for some party.
Each party whose body has ended normally has then confirmed that its key existed throughout that body, so the
check holds even if clocks jump.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from tercet.net.client.holding.lease import LeaseLost

from ...workload import feature_workload
from ..base import Anomaly, FeatureClient
from ..client_group import ClientGroup, Participant, open_group
from .holders import revoke
from .leadership import following_leadership

_TTL: Final = 4
#: Pairs of the number of parties in each round, and the number of rounds.
_SIZES_AND_ROUND_COUNTS: Final = ((2, 2), (2, 2), (2, 2), (3, 1), (3, 1), (2, 1), (1, 2))


class _PartyFailedError(Exception):
    """Raised in a party's body."""


class _Party:
    """One client's passage through the barrier."""

    def __init__(self, participant: Participant, *, body_raises: bool) -> None:
        self.participant = participant
        self.body_raises = body_raises  # its body ends with an exception
        self.round = 0  # the revision of its round; 0: it has not entered
        self.release = trio.Event()  # ends the body
        self.has_finished = False  # the body has ended
        self.has_left = False  # the scope has ended
        self.unfinished_at_exit: list[_Party] = []  # the parties that had not finished when it left

    @property
    def has_entered(self) -> bool:
        return self.round != 0


@feature_workload(
    "barriers",
    checks="barrier guarantee",
    gateway=False,
    pause_ms=800,
    summary="The right number of parties enter a barrier together, and leave it together.",
)
async def run_barriers(feature: FeatureClient) -> None:
    """Check a barrier with a random number of parties and rounds."""
    size, rounds = feature.rng.choice(_SIZES_AND_ROUND_COUNTS)
    async with open_group(feature, size * rounds) as group, following_leadership(group):
        await _BarrierModel(group, size).run()


class _BarrierModel:
    """Leads the parties through a barrier that admits ``size`` of them in each round."""

    def __init__(self, group: ClientGroup, size: int) -> None:
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.size = size
        self.name = self.feature.name()
        self.parties: list[_Party] = []  # those that have arrived

    async def run(self) -> None:
        """Let all parties enter and leave, and then check their rounds."""
        if self.rng.random() < 0.3:
            await self._check_evicted_party()
        if self.rng.random() < 0.3:  # applications may keep other keys below the prefix
            key = f"{self.name}/setting"
            await self.feature.expect_ok("put", partial(self.feature.db.put, key, "x"), key=key)
        await self._let_all_enter()
        await self._let_all_leave()
        self._check_rounds()

    async def _let_all_enter(self) -> None:
        """Start the parties, the last one while the others may be offline. Wait until all have entered."""
        group = self.group
        *earlier_participants, last_participant = group.participants
        # Without pauses between the arrivals, more parties may wait than one round admits.
        arrive_together = self.rng.random() < 0.5
        for participant in earlier_participants:
            self._start_party(participant)
            if not arrive_together:
                await group.pause()
        async with group.disturbing(*earlier_participants):
            self._start_party(last_participant)
            await group.pause()
        await group.until(f"a round of {self.name}", lambda: all(party.has_entered for party in self.parties))

    async def _let_all_leave(self) -> None:
        """End the bodies in a random order, while a party that waits to leave may be offline."""
        group = self.group
        for party in self.rng.sample(self.parties, len(self.parties)):
            # A party whose body has finished waits to leave until the rest of its round has finished too.
            finished = [other.participant for other in self.parties if other.has_finished]
            one_finished_if_any = finished[-1:]
            if self._unfinished_count(party.round) == 1:
                await self.feature.clock.sleep(0.25)  # enough for another party to leave too early
            async with group.disturbing(*one_finished_if_any):
                party.release.set()
                await group.pause()
        await group.until(f"the end of {self.name}", lambda: all(party.has_left for party in self.parties))

    def _unfinished_count(self, round_revision: int) -> int:
        return sum(party.round == round_revision and not party.has_finished for party in self.parties)

    def _start_party(self, participant: Participant) -> None:
        party = _Party(participant, body_raises=self.rng.random() < 0.15)
        self.parties.append(party)
        self.group.start(self._take_part, party)

    async def _take_part(self, party: _Party) -> None:
        """Pass the barrier as one party: enter, stay until ``party.release`` is set, and leave."""
        with suppress(_PartyFailedError):
            async with party.participant.db.barrier(self.name, self.size, ttl=_TTL) as round_revision:
                party.round = round_revision
                self.feature.record("enter", key=self.name, value=round_revision)
                self._check_enough_parties_have_arrived()
                await party.release.wait()
                party.has_finished = True
                if party.body_raises:
                    raise _PartyFailedError
            # A party whose body raises leaves without waiting for the others, and skips this line.
            party.unfinished_at_exit = [other for other in self.parties if not other.has_finished]
        party.has_left = True

    def _check_enough_parties_have_arrived(self) -> None:
        """Check that the parties that have arrived suffice to fill each round that has begun."""
        rounds = {party.round for party in self.parties if party.has_entered}
        text = f"{len(rounds)} rounds of {self.size} have begun with {len(self.parties)} parties"
        self.feature.check(len(rounds) * self.size <= len(self.parties), text)

    def _check_rounds(self) -> None:
        """Check that each round was full, and that no party left before its round had finished."""
        sizes = Counter(party.round for party in self.parties)
        self.feature.check_equal("the sizes of the rounds", list(sizes.values()), [self.size] * len(sizes))
        for party in self.parties:
            overtaken = [other for other in party.unfinished_at_exit if other.round == party.round]
            # A party whose body raises never confirms its key. It may have lost that key unnoticed, and then
            # the others were right to leave without it.
            is_early = any(not other.body_raises for other in overtaken)
            self.feature.check(not is_early, f"a party left round {party.round} before another had finished")

    async def _check_evicted_party(self) -> None:
        """Revoke the lease of a party that waits alone. It must raise ``LeaseLost``."""
        name = self.feature.name()
        got_lease_lost = trio.Event()

        async def wait_alone() -> None:
            with suppress(LeaseLost):
                async with self.group.participants[0].db.barrier(name, 2, ttl=_TTL):
                    raise Anomaly(f"a single party has entered {name}, which needs 2")
            got_lease_lost.set()

        async def try_to_evict() -> bool:
            """Revoke the party's lease, and return True. Return False if its key does not exist yet."""
            rows = await self.feature.db.range(prefix=f"{name}/")
            for row in rows:
                await revoke(self.feature, row.lease)
            # The key may also be gone already, if its lease has expired or an earlier try has revoked it.
            return bool(rows) or got_lease_lost.is_set()

        self.group.start(wait_alone)
        await self.feature.clock.sleep(0.05)
        await self.group.read_until(f"the key of a party of {name}", try_to_evict)
        await self.group.until(f"the error of an evicted party of {name}", got_lease_lost.is_set)
