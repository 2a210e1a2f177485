"""Pass a lock, a leadership or a semaphore along its waiters, while they lose responses and connections.

Each holder is released or evicted in turn, often while the waiters are offline and the revision of that
change is compacted. The next waiter must acquire, and an observer of the election must show it.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from functools import partial
from typing import Final

import trio

from tercet.net.client.holding.conflict import Conflict
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.holding.lease import LeaseLost
from tercet.net.client.recipes.contenders import recipe_label
from tercet.net.client.recipes.election import LeaderHandle
from tercet.net.client.recipes.mutex import NotAcquired
from tercet.net.client.rpc.values import KeyValue

from ..base import Anomaly, FeatureClient
from ..client_group import ClientGroup, Follower, Participant, open_group
from .holders import Holder, check_exclusion, revoke

#: This is long, because the loss of its lease would wake a waiter that has missed a release, and hide that.
_TTL: Final = 6
_WAITERS: Final = 2
_LONG_WAIT_SECONDS: Final = 1e6  # it never passes, even if clocks jump


class _Contender(Holder[LockHandle]):
    """One attempt of a participant to acquire and hold."""

    def __init__(
        self, feature: FeatureClient, name: str, api: str, participant: Participant, value: str
    ) -> None:
        super().__init__(feature, name, api)
        self.participant = participant
        self.value = value  # of its key; "" for a semaphore, whose keys are not checked
        self.release = trio.Event()  # ends the body


async def check_waiters(feature: FeatureClient, size: int) -> None:
    """Run the contenders of a semaphore with ``size`` slots. With 1, they mix locks and campaigns."""
    participant_count = size + _WAITERS + 1  # the holders, the waiters and an observer
    async with open_group(feature, participant_count) as group:
        await _WaitQueueModel(group, size).run()


class _WaitQueueModel:
    """Passes a lock, a leadership or the slots of a semaphore along its contenders."""

    def __init__(self, group: ClientGroup, size: int) -> None:
        """Choose a new name. The group's last participant observes, and the others contend."""
        self.group = group
        self.feature = group.feature
        self.rng = group.feature.rng
        self.size = size
        self.name = self.feature.name()
        self.contenders: list[_Contender] = []  # in the order of their starts
        self.highest_token = 0  # of the holders that certainly were owners
        self.evicted_tokens: set[int] = set()  # of waiters whose keys were deleted before their turn
        self.observed_token = 0  # of the last leader that the observer has shown
        self.observer = group.participants[-1]
        self.follower: Follower[KeyValue[str] | None] | None = None  # only of an election

    async def run(self) -> None:
        """Queue up all contenders, and end one holder after another until none is left."""
        group = self.group
        db = self.observer.db
        if self.size == 1:  # a lock and an election have the same keys, so each holder counts as a leader
            self.follower = Follower(
                group, db.election(self.name).leaders(), self._check_leaders_are_in_order
            )
        with ExitStack() as delay:
            if self.rng.random() < 0.5:
                # The first waiter must notice a release that falls between its read and its watch.
                first_waiter = group.participants[self.size]
                delay.enter_context(first_waiter.proxy.delaying_watches())
            await self._queue_up()
            # Do not wait for free slots to be taken here. If a fault has ended a holder's lease, the first
            # waiter cannot see that while its watch is delayed.
            await self._end_one_holder()
        while not all(contender.has_ended for contender in self.contenders):
            await group.until(f"a free slot of {self.name}", self._are_slots_taken)
            await self._end_one_holder()
        if self.follower is not None:
            await self.follower.until("that there is no leader", lambda leader: leader is None)

    async def _queue_up(self) -> None:
        """Start the holders and then the waiters, one after another. Sometimes evict the last waiter."""
        group = self.group
        for position, participant in enumerate(group.participants[:-1]):
            if self.rng.random() < 0.2:  # applications may keep other keys below the prefix
                key = f"{self.name}/setting-{position}"
                await self.feature.expect_ok("put", partial(self.feature.db.put, key, "x"), key=key)
            has_free_slot = position < self.size
            if has_free_slot:
                holder = self._start_contender(participant, wait=0)
                await group.until("a free lock", partial(_has_acquired, holder))
            else:
                self._start_contender(participant, wait=self.rng.choice((None, None, _LONG_WAIT_SECONDS)))
                await group.until("the watch of a waiter", partial(_is_watching, participant))
        await self._let_a_waiter_give_up()
        if self.rng.random() < 0.3:
            await self._evict_last_waiter()

    async def _let_a_waiter_give_up(self) -> None:
        """Let the observer contend with a short timeout, and wait until its attempt has ended."""
        contender = self._start_contender(self.observer, wait=self.rng.choice((0, 0.01, 0.2)))
        contender.release.set()  # if faults let it acquire after all, it leaves immediately
        await self.group.until("the timeout of a waiter", lambda: contender.has_ended)

    def _start_contender(self, participant: Participant, wait: float | None) -> _Contender:
        """Start a contender in its own task. It uses a semaphore or, with one slot, a lock or a campaign.

        Args:
            wait: The seconds after which it gives up, or None to wait forever.
        """
        db = participant.db
        name = self.rng.choice((self.name, self.name.encode()))  # the client accepts both types
        value = ""
        scope: AbstractAsyncContextManager[LockHandle]
        if self.size > 1:
            api = "db.semaphore()"
            scope = db.semaphore(name, self.size, ttl=_TTL, wait=wait)
        elif self.rng.random() < 0.4:
            api = "db.lock()"
            value = recipe_label(participant.client.world, "lock").decode()
            scope = db.lock(name, ttl=_TTL, wait=wait)
        else:
            api = "Election.campaign()"
            value = f"candidate {len(self.contenders)}"
            scope = db.election(self.name).campaign(value, ttl=_TTL, wait=wait)
        contender = _Contender(self.feature, self.name, api, participant, value)
        # The first contenders find free slots, so they must acquire even without waiting.
        has_free_slot = len(self.contenders) < self.size
        has_short_timeout = wait not in (None, _LONG_WAIT_SECONDS)
        may_time_out = has_short_timeout and not has_free_slot
        self.contenders.append(contender)
        self.group.start(self._contend, contender, scope, may_time_out)
        return contender

    async def _contend(
        self, contender: _Contender, scope: AbstractAsyncContextManager[LockHandle], may_time_out: bool
    ) -> None:
        """Enter ``scope``, check the acquisition, and hold until ``contender.release`` is set."""
        try:
            async with contender.hold(scope) as held:
                self._check_acquisition(contender, held.revision)
                await contender.release.wait()
        except NotAcquired as error:
            self.feature.check(may_time_out, f"a contender for {self.name} gave up without a reason: {error}")

    def _check_acquisition(self, contender: _Contender, token: int) -> None:
        """Check that a new holder has a free slot, was not evicted while waiting, and has a new token."""
        check = self.feature.check
        since = contender.operation.since
        holds = [owner.operation for owner in self._owners()]
        check_exclusion(self.feature, self.name, self.size, holds)
        text = f"a waiter acquired {self.name} although it was evicted"
        check(token not in self.evicted_tokens, text, since)
        # Tokens are ordered only if there is one holder at a time, and if this one still has its key.
        if self.size == 1 and contender.is_owner:
            text = (
                f"fencing token {token} of {self.name} is not above the previous token {self.highest_token}"
            )
            check(token > self.highest_token, text, since)
            self.highest_token = token

    def _check_leaders_are_in_order(self, leader: KeyValue[str] | None) -> None:
        if leader is not None:
            text = f"leader {leader.create_revision} was observed after leader {self.observed_token}"
            self.feature.check(leader.create_revision >= self.observed_token, text)
            self.observed_token = leader.create_revision

    async def _evict_last_waiter(self) -> None:
        """Remove the last key of the queue, if it certainly belongs to a waiter.

        That waiter must queue again with a new key, and must never acquire with the token of the old one.
        """
        last_key = await self._read_last_key()
        if last_key is None or not self._belongs_to_waiter(last_key):
            return
        owners = self._owners()
        waiters = [contender for contender in self.contenders if not _has_acquired(contender)]
        for waiter in waiters:  # if a holder loses its lease now, the waiter can acquire before its eviction
            waiter.may_be_evicted = True
        await self._delete_or_revoke(last_key)
        # If every holder still owns its key, the waiter cannot have acquired before its eviction.
        if all(owner.is_owner for owner in owners):
            self.evicted_tokens.add(last_key.create_revision)
            for waiter in waiters:
                waiter.may_be_evicted = False

    async def _read_last_key(self) -> KeyValue[str] | None:
        """Return the key of the contender that has queued last, or None if the queue is empty."""
        rows = await self.feature.expect_ok("range", partial(self.feature.db.range, prefix=f"{self.name}/"))
        contender_keys = [row for row in rows if row.lease]  # the other keys below the prefix have no lease
        return max(contender_keys, key=lambda row: row.create_revision, default=None)

    def _belongs_to_waiter(self, row: KeyValue[str]) -> bool:
        """Return whether every slot certainly has a holder, and all of them have queued before this key."""
        owner_tokens = [owner.operation.token for owner in self._owners()]
        return len(owner_tokens) >= self.size and row.create_revision > max(owner_tokens)

    async def _delete_or_revoke(self, row: KeyValue[str]) -> None:
        feature = self.feature
        if self.rng.random() < 0.5:
            await feature.expect_ok("delete", partial(feature.db.delete, row.key), key=row.key)
        else:
            await revoke(feature, row.lease)

    def _owners(self) -> list[_Contender]:
        """Return the contenders whose bodies run, and whose keys certainly exist."""
        return [contender for contender in self.contenders if contender.is_owner]

    def _holders(self) -> list[_Contender]:
        """Return the contenders whose bodies run, even if they may have lost their keys."""
        return [contender for contender in self.contenders if contender.is_inside]

    def _are_slots_taken(self) -> bool:
        """Return whether every slot has a holder, or no contender is left to take it."""
        remaining = sum(not contender.has_ended for contender in self.contenders)
        return len(self._holders()) >= min(self.size, remaining)

    async def _end_one_holder(self) -> None:
        """End the scope of a random holder, if there is one, by an eviction or by a release."""
        holders = self._holders()
        if not holders:
            return
        holder = self.rng.choice(holders)
        await self._check_election(holder)
        await self.group.pause()
        if self.rng.random() < 0.5:
            await self._evict_holder(holder)
        else:
            await self._release_holder(holder)

    async def _evict_holder(self, holder: _Contender) -> None:
        """Evict a holder while any client may be offline. It must be fenced off, and its scope must end."""
        group = self.group
        async with group.disturbing(*group.participants):
            await holder.evict()
        if self.rng.random() < 0.3:  # the exit races with the detection of the loss
            holder.release.set()
        await self._check_fencing(holder)
        await group.until(f"the cancellation of an evicted holder of {self.name}", lambda: holder.has_ended)

    async def _release_holder(self, holder: _Contender) -> None:
        """Let a holder release while the other clients may be offline, and wait until its scope has ended."""
        group = self.group
        others = [participant for participant in group.participants if participant is not holder.participant]
        async with group.disturbing(*others):
            holder.release.set()
            await group.until(f"the release of {self.name}", lambda: holder.has_ended)

    async def _check_election(self, holder: _Contender) -> None:
        """Check that a read and the observer show the holder as the leader, possibly with a new value."""
        handle = holder.handle
        if self.follower is None or handle is None:  # a semaphore has no follower
            return
        if isinstance(handle, LeaderHandle) and self.rng.random() < 0.6:
            await self._proclaim_new_value(holder, handle)
        expected = (handle.key.decode(), holder.value)

        def is_acceptable(leader: KeyValue[str] | None) -> bool:
            if not holder.is_owner:
                return True  # it may have lost its key, so any other contender may lead
            return leader is not None and (leader.key, leader.value) == expected

        is_serializable = self.rng.random() < 0.2  # such a read may be stale
        leader = await self.observer.db.election(self.name).leader(serializable=is_serializable)
        text = f"the leader is {leader}, should be {expected}"
        self.feature.check(is_serializable or is_acceptable(leader), text)
        await self.follower.until(f"the leader {expected}", is_acceptable)

    async def _proclaim_new_value(self, holder: _Contender, handle: LeaderHandle) -> None:
        """Change ``holder.value`` and publish it. That may fail only if the holder may have lost its key."""
        holder.value += ", elected"
        try:
            await handle.proclaim(holder.value)
        except Conflict as error:
            self.feature.check(not holder.is_owner, f"the leader could not proclaim a value: {error}")

    async def _check_fencing(self, evicted: _Contender) -> None:
        """Check that a write with the handle of an evicted holder raises ``Conflict``.

        Once the holder's scope has ended, the handle's ``check`` must also raise ``LeaseLost``.
        """
        handle = evicted.handle
        assert handle is not None
        with suppress(Conflict):
            if isinstance(handle, LeaderHandle):
                await handle.proclaim("deposed")
            else:
                await self.observer.db.put(f"{self.name}.last", "", held=handle, idempotent=True)
            text = f"the evicted holder of {self.name} with token {handle.revision} has made a fenced write"
            raise Anomaly(text, evicted.operation.since, violates="fencing")
        if evicted.has_ended:
            with suppress(LeaseLost):
                handle.check()
                text = f"check() has confirmed the evicted holder of {self.name} with token {handle.revision}"
                raise Anomaly(text, evicted.operation.since, violates="fencing")


def _is_watching(participant: Participant) -> bool:
    """Return whether a contender watches its predecessor, or its own key if it has acquired."""
    return participant.proxy.calls["Watch"] > 0


def _has_acquired(contender: _Contender) -> bool:
    return contender.handle is not None
