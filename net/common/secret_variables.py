"""The environment variables that give a process its cluster's secret; see ``net.tls.secret``.

``tercetctl`` checks for them before it imports anything that TLS needs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

SECRET: Final = "TERCET_SECRET"
SECRET_FILE: Final = "TERCET_SECRET_FILE"
SECRET_VARIABLES: Final = (SECRET, SECRET_FILE)


def has_secret(environment: Mapping[str, str]) -> bool:
    return any(name in environment for name in SECRET_VARIABLES)


def without_secret(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name not in SECRET_VARIABLES}
