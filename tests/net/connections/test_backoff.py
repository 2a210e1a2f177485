"""The exponential backoff between attempts."""

from __future__ import annotations

from tercet.net.connections.backoff import Backoff
from tercet.net.real.client_world import client_world


def test_pauses_double_up_to_the_maximum_until_a_reset() -> None:
    backoff = Backoff(client_world("test"), initial=1.0, maximum=10.0)
    for limit in (1, 2, 4, 8, 10, 10):
        assert limit / 2 <= backoff.next_delay() <= limit
    backoff.reset()
    assert backoff.next_delay() <= 1


def test_callers_that_fail_together_pause_for_different_times() -> None:
    world = client_world("test")
    assert len({Backoff(world).next_delay() for _ in range(10)}) == 10
