"""A difference between members that is gone before the end is found while it lasts."""

from __future__ import annotations

import pytest

from tercet.net.node.apply import Applier

from . import load


@pytest.mark.parametrize("planted", [False, True])
def test_members_may_not_differ_for_a_while(planted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Applier.apply_chunk
    others: list[int] = []

    def apply_and_stray(self: Applier) -> int:
        """One member has a lease from entry 60 on that nobody else has, and loses it at 150."""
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
        monkeypatch.setattr(Applier, "apply_chunk", apply_and_stray)
    result, _ = load.run(1, schedule=())
    assert bool(result.problems) == planted, result.problems
    assert "data differ: at entry" in "".join(result.problems) or not planted
