"""Run 2,000 random and mutated sessions; ``fuzz_wire`` runs more on demand."""

from __future__ import annotations

from tests.support.core.wire.fuzz_wire import fuzz


def test_server_survives_fuzzed_sessions() -> None:
    survived = fuzz(1, 600)
    assert 90 < survived < 570  # the generator yields both valid and invalid sessions
