"""The damage that a running member has found in its storage."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from tercet.core.errors import Damaged
from tercet.core.rpc_errors import DATABASE_DAMAGED

from ..world import World


class Integrity:
    """The status that the scrub, the readers of the whole backend and the repair share.

    Damage that is recorded here neither stops the member nor makes it unfit. Its WAL and its vote are intact,
    and the quorum may need them.
    """

    def __init__(self, world: World) -> None:
        self._probe = world.probe
        self._clock = world.clock
        #: The first damage that this process has found in its backend, or "".
        self.damage = ""
        #: Set with ``damage``.
        self.damage_found = trio.Event()
        #: Why the damaged member has not been removed yet; "" until its first attempt has failed.
        self.obstacle = ""
        #: The path of damaged data that was moved aside and that a person has yet to remove, or "".
        self.kept_copy = ""
        #: The monotonic time at which the last scrub has passed. The verification at the start counts as one.
        self.scrubbed_at = world.clock.monotonic()

    def scrub_timestamp(self) -> float:
        """Return ``scrubbed_at`` as a Unix time. A step of the wall clock does not change the scrub's age."""
        return self._clock.wall() - (self._clock.monotonic() - self.scrubbed_at)

    def report(self, error: Damaged) -> None:
        """Record damage to the backend. ``net.membership.lifecycle.repair`` acts on it."""
        if not self.damage:
            self.damage = str(error)
            self.damage_found.set()
            self._probe.log("error", "found damage in the database", error=self.damage)

    @contextmanager
    def failing_request_on_damage(self) -> Iterator[None]:
        """Report ``Damaged`` from the block, and raise an ``RpcError`` instead.

        This is for hashes. All members compute one at the same time, so they would also stop together.
        """
        try:
            yield
        except Damaged as error:
            self.report(error)
            raise DATABASE_DAMAGED.fresh() from None
