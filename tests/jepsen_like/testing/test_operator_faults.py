"""A ``ClusterMachine`` passes if a rule has started a fault of the operator just before its end."""

from __future__ import annotations

import pytest
import trio
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from tercet.strategies import ClusterMachine

from tests.support.plugins.tiers import nightly

pytestmark = pytest.mark.costly


@pytest.mark.parametrize(("kind", "targets", "amount", "is_healed"), [
    ("grow", "", 1, True), ("grow", "", 2, False), ("auth", "", 0, True), ("replace", "n2", 0, True),
    *(nightly(kind, targets, amount, True) for kind, targets, amount in [
        ("grow", "", 0), ("rolling-restart", "", 1), ("wipe", "n2", 0), ("rot", "n2", 0),
        ("forgetful-disk", "n2", 0), ("database-full", "", 0), ("shutdown", "n2", 0), ("compact", "n2", 0),
        ("defragment", "n2", 0), ("overload", "leader", 0), ("stalled-readers", "n2", 0),
        ("slow-apply", "n2", 3000), ("misread", "n2", 0), ("old-sector", "n2", 0), ("cut-tail", "n2", 0),
    ]),
])  # fmt: skip
def test_teardown_passes_after_a_fault_of_the_operator(
    kind: str, targets: str, amount: int, is_healed: bool
) -> None:
    @settings(max_examples=1, database=None, deadline=None, phases=[Phase.generate])
    @given(st.none())
    def example(_: None) -> None:
        machine = ClusterMachine()

        async def disturb() -> None:
            await trio.sleep(0.5)
            fault = machine.world.inflict(kind, *targets.split(), amount=amount)
            await trio.sleep(0.05)
            if is_healed:
                fault.heal()

        try:
            machine.kv_put("k/0", "n1")
            machine.run(disturb)
        finally:
            machine.teardown()
        assert len(machine.world.members) == (3 if is_healed else 4)

    example()
