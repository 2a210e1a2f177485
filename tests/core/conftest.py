"""``pytest --rewrite`` regenerates the expected output of transcripts.

It also records the log of a new apply version (``test_recorded_logs``).
"""

from __future__ import annotations

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite", action="store_true", help="rewrite transcripts; record missing logs")
