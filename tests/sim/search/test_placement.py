"""Generated schedules find bugs that need a fault at an exact place. The tool ``simulate-zoo`` has more."""

from __future__ import annotations

import pytest

from tests.tools.zoo.simulate_search import FAULTS_MAX, SYSTEMS, search

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize(
    "name", ["quorum_register_without_pauses", "ack_just_before_fsync", "rename_just_before_fsync"]
)
def test_bug_is_found_and_shrunk_and_the_correct_version_passes(name: str) -> None:
    found = search(SYSTEMS[name], 0, examples=1000)
    assert isinstance(found.error, AssertionError)
    assert 1 <= found.faults <= FAULTS_MAX
    assert search(SYSTEMS[name], 0, fixed=True, examples=10).error is None
