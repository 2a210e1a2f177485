"""Names that somebody has misspelled."""

from __future__ import annotations

import pytest

from tercet.core.suggest import likely, no_such


@pytest.mark.parametrize(("name", "meant"), [
    ("kil", "kill"), ("KILL", "kill"), ("b4", "B4"), ("rain", ""), ("", ""),
])  # fmt: skip
def test_the_nearest_name_is_meant_unless_none_is_near(name: str, meant: str) -> None:
    assert likely(name, ("pause", "kill", "B4")) == meant


def test_the_error_lists_what_there_is() -> None:
    assert no_such("fault", "kil", ("pause", "kill")) == (
        "no fault is called 'kil'; did you mean kill? There are: pause, kill"
    )
    assert no_such("fault", "rain", ("pause",)) == "no fault is called 'rain'; there are: pause"
