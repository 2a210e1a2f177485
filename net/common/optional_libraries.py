"""The lowest versions of the optional libraries, and the check that precedes the use of each.

An installer enforces the bounds of an extra only if the user requests that extra, and programs bring their
own AnyIO or Pydantic. ``tests/project/test_dependencies.py`` compares the table with ``pyproject.toml``.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final

LOWEST_VERSIONS: Final = {
    "anyio": "4.7",  # 4.6 reports a shielded task as cancelled, so Tercet would cancel its children
    "distributed": "2026.8",
    "edn-format": "0.8",
    "hypothesis": "6.135",
    "mfusepy": "3.1",
    "opentelemetry-exporter-otlp-proto-grpc": "1.46",
    "opentelemetry-sdk": "1.46",
    "pluggy": "1.2",
    "psycopg": "3.1.18",
    "pydantic": "2.12",
    "pytest": "8.4",
    "time-machine": "3.2",
}


class LibraryTooOld(ImportError):
    """An optional library is installed in a version that Tercet cannot use."""


def require_recent(*names: str) -> None:
    """Raise ``LibraryTooOld`` if one of these libraries is too old. A missing one is left to its import."""
    for name in names:
        if is_too_old(name):
            lowest = LOWEST_VERSIONS[name]
            raise LibraryTooOld(
                f"Tercet needs {name} {lowest} or later, but {_installed_version(name)} is installed:"
                f' run pip install --upgrade "{name}>={lowest}"'
            )


@cache
def is_too_old(name: str) -> bool:
    """Return False also if the version is unknown, as in a frozen program."""
    version = _installed_version(name)
    return bool(version) and _numbers(version) < _numbers(LOWEST_VERSIONS[name])


def _installed_version(name: str) -> str:
    """Return the version that comes first on ``sys.path``, or ""."""
    from importlib.metadata import DistributionFinder, MetadataPathFinder  # lazy: it takes about 20 ms

    # ``importlib.metadata.version`` would call the finder of the backport ``importlib_metadata``. A simulated
    # run counts that as code under test, and gives it the simulated disk.
    distributions = MetadataPathFinder().find_distributions(DistributionFinder.Context(name=name))
    return next((distribution.version for distribution in distributions), "")


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
