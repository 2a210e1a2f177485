"""The state checker detects divergence that disappears before the end of the run."""

from __future__ import annotations

import re

import pytest

from tercet.net.node.apply import Applier

from .. import load


@pytest.mark.parametrize("planted", [False, True])
def test_transient_divergence_is_detected(planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Applier.apply_chunk
    others: list[int] = []

    def apply_and_diverge(self: Applier) -> int:
        """Give one member an extra lease between entries 60 and 150."""
        count = apply(self)
        lessor = self.machine.lessor
        if self._member_id not in others:
            others.append(self._member_id)
        if self._member_id == others[0] and 60 <= self.applied_index < 150 and 5 not in lessor:
            lessor.grant(5, 100)
        elif self.applied_index >= 150 and 5 in lessor:
            lessor.remove(5)
        return count

    if planted:
        monkeypatch.setattr(Applier, "apply_chunk", apply_and_diverge)
    result, _ = load.run(1, schedule=())
    assert bool(result.violations) == planted, result.violations
    if planted:
        (found,) = (
            one for one in result.violations if one.cause() == ("divergence", "same state at an index")
        )
        assert re.search(r"lease 5 is .*\(TTL 100 s, checkpoint 0 s, keys \[\]\) on n\d", found.detail)
        assert re.search(r"absent on n\d", found.detail)
