"""Run one or two rounds of a double barrier, whose parties lose responses and connections.

The order of entries and exits is checked at the end, if no party has failed. Each party has then confirmed
that its key existed throughout its body, so the check holds even if clocks jump.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from tercet.net.client.lease import LeaseLost

from ..base import Anomaly, FeatureClient
from ..client_group import ClientGroup, Participant, open_group
from .holders import revoke
from .leadership import following_leadership

__all__ = ["check_barrier"]

_TTL: Final = 4
#: Pairs of the number of parties and the number of rounds.
_SHAPES: Final = ((2, 2), (2, 2), (2, 2), (3, 1), (3, 1), (2, 1), (1, 2))


class _PartyFailedError(Exception):
    """Raised in a party's body."""


class _Party:
    """One client's passage through the barrier."""

    def __init__(self, participant: Participant, fails: bool) -> None:
        self.participant = participant
        self.fails = fails  # its body raises an exception
        self.round = 0  # the revision of its round; 0: it has not entered
        self.release = trio.Event()  # ends the body
        self.has_finished = False  # the body has ended
        self.has_left = False  # the scope has ended
        self.left_before: list[_Party] = []  # the parties that had not finished when it left


async def check_barrier(feature: FeatureClient) -> None:
    """Check a barrier with a random number of parties and rounds."""
    size, rounds = feature.rng.choice(_SHAPES)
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
        *early, last = group.participants
        is_crowded = self.rng.random() < 0.5  # more parties wait than one round admits
        for participant in early:
            self._arrive(participant)
            if not is_crowded:
                await group.pause()
        async with group.disturbing(*early):
            self._arrive(last)
            await group.pause()
        await group.until(f"a round of {self.name}", lambda: all(party.round for party in self.parties))

    async def _let_all_leave(self) -> None:
        """End the bodies in a random order, while a party that waits to leave may be offline."""
        group = self.group
        for party in self.rng.sample(self.parties, len(self.parties)):
            finished = [other.participant for other in self.parties if other.has_finished]
            unfinished_in_round = sum(
                other.round == party.round and not other.has_finished for other in self.parties
            )
            if unfinished_in_round == 1:
                await self.feature.clock.sleep(0.25)  # enough for another party to leave too early
            async with group.disturbing(*finished[-1:]):
                party.release.set()
                await group.pause()
        await group.until(f"the end of {self.name}", lambda: all(party.has_left for party in self.parties))

    def _arrive(self, participant: Participant) -> None:
        party = _Party(participant, fails=self.rng.random() < 0.15)
        self.parties.append(party)
        self.group.start(self._take_part, party)

    async def _take_part(self, party: _Party) -> None:
        """Pass the barrier as one party. At its entry, check that enough parties have arrived."""
        with suppress(_PartyFailedError):
            async with party.participant.db.barrier(self.name, self.size, ttl=_TTL) as party.round:
                self.feature.record("enter", key=self.name, value=party.round)
                rounds = {other.round for other in self.parties if other.round}
                text = f"{len(rounds)} rounds of {self.size} have begun with {len(self.parties)} parties"
                self.feature.check(len(rounds) * self.size <= len(self.parties), text)
                await party.release.wait()
                party.has_finished = True
                if party.fails:
                    raise _PartyFailedError
            party.left_before = [other for other in self.parties if not other.has_finished]
        party.has_left = True

    def _check_rounds(self) -> None:
        """Check that each round was full, and that no party left before its round had finished."""
        sizes = Counter(party.round for party in self.parties)
        self.feature.check_equal("the sizes of the rounds", list(sizes.values()), [self.size] * len(sizes))
        for party in self.parties:
            is_early = any(other.round == party.round and not other.fails for other in party.left_before)
            self.feature.check(not is_early, f"a party left round {party.round} before another had finished")

    async def _check_evicted_party(self) -> None:
        """Revoke the lease of a party that waits alone. It must raise ``LeaseLost``."""
        name = self.feature.name()
        has_failed = trio.Event()

        async def wait() -> None:
            with suppress(LeaseLost):
                async with self.group.participants[0].db.barrier(name, 2, ttl=_TTL):
                    raise Anomaly(f"a single party has entered {name}, which needs 2")
            has_failed.set()

        async def evict() -> bool:
            """Revoke the party's lease. Return False if it has not arrived yet."""
            rows = await self.feature.db.range(prefix=f"{name}/")
            for row in rows:
                await revoke(self.feature, row.lease)
            return bool(rows) or has_failed.is_set()

        self.group.start(wait)
        await self.feature.clock.sleep(0.05)
        await self.group.read_until(f"the key of a party of {name}", evict)
        await self.group.until(f"the error of an evicted party of {name}", has_failed.is_set)
