"""The measurement of served keys, at a small size."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from tests.tools.bench.served_keys import main


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("arguments", "text", "count"),
    [
        ("--part costs --size 30", "CPU µs of all nodes per key", 1),
        ("--part deaths --keys 100 --clients 2", "0 elections, 0 keys lost", 5),
        ("--part division --calls 100", "largest share of the relayed bytes", 3),
    ],
)
def test_each_part_reports_its_figures(arguments: str, text: str, count: int) -> None:
    result = CliRunner().invoke(main, [*arguments.split(), "--slack", "3"], catch_exceptions=False)
    assert (result.exit_code, result.output.count(text)) == (0, count), result.output
