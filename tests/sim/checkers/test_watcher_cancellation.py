"""A member must wait for a watcher after a compaction, but only once."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from tercet.net.config.member_config import SharedLimits
from tercet.sim.checkers import shared_limits

#: By revision: the seconds since its compaction. The member must wait for 1 s.
AGES = {39: 1.5, 40: 0.5, 50: 0.0}


@pytest.mark.parametrize(("reads", "is_too_early"), [([40], True), ([39, 40], False), ([39, 50], True)])
def test_overdue_watcher_may_be_canceled_until_it_catches_up(
    monkeypatch: pytest.MonkeyPatch, reads: list[int], is_too_early: bool
) -> None:
    stream = Mock()
    stream._service.limits = SharedLimits(watch_retention_ms=1000)
    checker = shared_limits.SharedLimitsChecker(Mock())
    checker._compactions["n1"] = Mock(_replica=stream._service.member, seconds_since=AGES.get)
    report = Mock()
    monkeypatch.setattr(checker, "_report", report)
    monkeypatch.setattr(shared_limits, "watch_of", Mock())
    watcher = Mock(_compacted=0)
    for revision in reads:
        watcher.oldest_unsent = revision
        checker._observe_read(stream, watcher)
    checker._check_cancellation(stream, watcher)
    assert report.called == is_too_early
