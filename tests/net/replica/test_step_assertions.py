"""A replica stops when a step of its core breaks an invariant."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tercet.core import raft
from tercet.core.raft.state import Transition
from tercet.core.raft.types import Tick
from tercet.net.world import World

from tests.support.net.replica_bench import Bench
from tests.support.simulated_host import run_in_world


@pytest.mark.parametrize(("change", "message"), [
    ({"current_term": 1}, "the term decreased"),
    ({"commit_index": 2}, "the commit index decreased"),
    ({"applied_index": 1}, "the applied index decreased"),
    ({"applied_index": 4}, "applied before it was committed"),
    ({"voted_for": 3}, "the vote changed"),
])  # fmt: skip
def test_step_that_breaks_an_invariant_raises(
    change: dict[str, int], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(world: World) -> None:
        bench = Bench(world, members=3)
        replica = bench.replica
        replica.state = replace(replica.state, current_term=2, voted_for=2, commit_index=3, applied_index=2)
        monkeypatch.setattr(
            raft, "step", lambda state, _: Transition(replace(state, **change), raft.NO_EFFECTS)
        )
        with pytest.raises(AssertionError, match=message):
            bench.loop._step(Tick())

    run_in_world(test)
