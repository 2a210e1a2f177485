"""The sessions of real drivers that ``record_sessions`` has recorded."""

from __future__ import annotations

import json

from tests.support.paths import TESTS

FILE = TESTS / "sim" / "applications" / "protocols" / "sessions.json"
SESSIONS: dict[str, list[list[bytes]]] = {
    name: [[stream.encode("latin-1") for stream in streams] for streams in connections]
    for name, connections in json.loads(FILE.read_text()).items()
}
