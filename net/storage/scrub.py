"""The scrub: verify the backend while the member runs, as ZFS and TigerBeetle do.

Without it, damage to rows that no request reads would accumulate until a power cut makes all members find it
at once. A scrub verifies a view, and then compares the file with the disk, because views read only the page
cache. The WAL needs no scrub, because a start skips damage in applied records.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial
from math import inf
from typing import Final

import trio

from tercet.core.errors import Damaged

from ..replica.integrity import Integrity
from ..world import World
from .committer import Committer
from .verification import verify_in_steps
from .views import ViewDamaged

#: Between two scrubs, unless ``--corrupt-check-time`` is set.
INTERVAL_SECONDS: Final = 3600.0
#: After a scrub that could not finish.
_RETRY_SECONDS: Final = 300.0
#: After each step, which takes about 0.3 ms. A request therefore waits for at most one step.
_PAUSE_SECONDS: Final = 0.005
#: How long a scrub vouches for this member's copy in a repair.
#: Fixed: it starts when the scrub ends, and exceeds the delay with which Kubernetes restarts a container.
_VALID_SECONDS: Final = 600.0
#: A scrub is overdue after two intervals and this time, as in the alert TercetScrubOverdue.
#: Fixed: a scrub of the largest database takes minutes.
OVERDUE_MARGIN_SECONDS: Final = 3600.0
#: One step of the comparison with the disk.
_COMPARED_BYTES: Final = 512 << 10


def scrub_interval(corrupt_check_time: float | None) -> float:
    """Return the seconds between two scrubs for a value of ``MemberConfig``; 0 if there are none."""
    return INTERVAL_SECONDS if corrupt_check_time is None else corrupt_check_time


def is_overdue(integrity: Integrity, interval_seconds: float, now: float) -> bool:
    """Return whether scrubs fail or hang, at the monotonic time ``now``. A damaged member runs none."""
    if not interval_seconds or integrity.damage:
        return False
    return now - integrity.scrubbed_at > 2 * interval_seconds + OVERDUE_MARGIN_SECONDS


class Scrub:
    """The scrubs of one member. Their results are in ``integrity``.

    Args:
        interval_seconds: From the end of one scrub to the next. With 0, only a repair starts one.
    """

    OPTIONAL_TASKS = ("run",)

    def __init__(
        self, world: World, committer: Committer, integrity: Integrity, interval_seconds: float
    ) -> None:
        self._world = world
        self._committer = committer
        self._integrity = integrity
        self._interval_seconds = interval_seconds or inf
        self._requesters: set[int] = set()  # the damaged members for which no scrub has passed yet
        self._verified_at: dict[int, float] = {}  # by damaged member: when the scrub for it has passed
        self._is_requested = trio.Event()
        self._is_retry = False
        self._can_read_disk = True

    def has_passed_for(self, member_id: int) -> bool:
        """Return whether a recent scrub has passed that began after this damaged member's request.

        If not, start one. The caller repeats the call.
        """
        oldest = self._world.clock.monotonic() - _VALID_SECONDS
        self._verified_at = {member: at for member, at in self._verified_at.items() if at >= oldest}
        if member_id in self._verified_at:
            return True
        self._requesters.add(member_id)
        self._is_requested.set()
        return False

    async def run(self) -> None:
        """Scrub periodically and on request, until there is damage."""
        clock = self._world.clock
        # Members that have started together, as after a power cut, should not load their disks together.
        seconds = self._interval_seconds * self._world.rng.stream("scrub").uniform(0.5, 1)
        while True:
            if seconds == inf:
                await self._is_requested.wait()
            else:
                with clock.timeout(seconds):
                    await self._is_requested.wait()
            if self._integrity.damage:
                return
            self._is_retry = not await self._scrub()
            self._is_requested = trio.Event()
            seconds = self._interval_seconds
            if self._is_retry and seconds != inf:
                seconds = min(seconds, _RETRY_SECONDS)

    async def _scrub(self) -> bool:
        """Scrub once, record the result, and return whether the scrub has come to a result."""
        clock = self._world.clock
        requesters = set(self._requesters)
        if not self._committer.meta.index:  # a new member has nothing to verify yet
            return True
        try:
            await self._verify_rows()
            await self._compare_with_disk()
        except ViewDamaged:  # the view has reported it
            return True
        except Damaged as error:
            self._integrity.report(error)
            return True
        except OSError as error:
            self._world.probe.log("warn", "failed to scrub the database", error=str(error))
            return False
        self._integrity.scrubbed_at = clock.monotonic()
        self._verified_at.update(dict.fromkeys(requesters, clock.monotonic()))
        self._requesters -= requesters
        return True

    async def _verify_rows(self) -> None:
        _, view = self._committer.view()
        with closing(view), closing(verify_in_steps(view)) as steps:
            is_done = partial(next, steps, True)  # each step yields None
            while not await self._world.budget.call(is_done):
                await self._pause()

    async def _compare_with_disk(self) -> None:
        offset = 0
        # A defragmentation or a snapshot may replace the file meanwhile.
        while self._can_read_disk and offset < self._committer.backend.size():
            self._can_read_disk = await self._committer.backend.compare_with_disk(offset, _COMPARED_BYTES)
            if not self._can_read_disk:
                message = "the file system has no O_DIRECT, so a scrub may miss damage under the page cache"
                self._world.probe.log("warn", message)
            offset += _COMPARED_BYTES
            await self._pause()

    async def _pause(self) -> None:
        # Under heavy writes, a member revokes a view that stays open for long, so a retry must be faster.
        is_urgent = self._is_retry or bool(self._requesters)
        await self._world.clock.sleep(0 if is_urgent else _PAUSE_SECONDS)
