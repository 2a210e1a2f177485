"""The nemesis of real processes. It counts a partition only if a relay has held back data because of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from tercet.sim.faults.catalog import Fault
from tercet.sim.faults.nemesis import Nemesis
from tercet.sim.faults.operator import Operator
from tercet.sim.world.link import Link

from .world import Members, Processes


class ObservingNemesis(Nemesis):
    """A nemesis that finds out which of its partitions have held back traffic."""

    def __init__(
        self,
        world: Processes,
        nodes: Sequence[str],
        leader: Callable[[], str | None],
        operator: Operator[Processes, Members] | None = None,
        needs_snapshot: Callable[[str], bool] = lambda name: False,
    ) -> None:
        super().__init__(world, nodes, leader, operator, needs_snapshot)
        self._network = world.network
        # Both are by the number of a partition: its links with their ``holds`` at its start, and its kind.
        self._holds_at_start: dict[int, dict[Link, int]] = {}
        self._unobserved: dict[int, str] = {}

    def begin(self, fault: Fault) -> int | None:
        """Inject a fault, and note the links that it cuts."""
        cuts_before = self._network.cuts()
        number = super().begin(fault)
        links = self._network.cuts() - cuts_before
        if number is not None and links:
            self._holds_at_start[number] = {link: self._network.holds[link] for link in links}
            self._unobserved[number] = fault.kind
        return number

    def end(self, number: int) -> bool:
        """Heal a fault, and note whether one of its links has held back data."""
        holds_at_start = self._holds_at_start.pop(number, {})
        if any(self._network.holds[link] > holds for link, holds in holds_at_start.items()):
            del self._unobserved[number]
        return super().end(number)

    def observed(self) -> dict[str, int]:
        """Return ``fired`` without the partitions of idle links. Call it after healing."""
        counts = Counter(self.fired) - Counter(self._unobserved.values())
        return dict(sorted(counts.items()))
