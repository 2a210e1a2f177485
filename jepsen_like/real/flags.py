"""Flags that real members are started with, so that a run of seconds comes to code that is rare else.

They are to processes what ``sim.faults.knobs`` is to simulated members: drawn small by the seed, written
into the plan, given to every member. Which of them a program has, its ``--help`` says.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence
from functools import cache
from types import MappingProxyType
from typing import Final

from tercet.sim.engine.seeds import stream

__all__ = ["FLAGS", "SMALL", "draw_flags", "entries_kept", "flags_of_fields", "words_of"]

_OLD: Final = "experimental-"
#: Flag -> the values to draw from. Those that etcd renamed have a row for each name; no run has both.
SMALL: Final[Mapping[str, tuple[int, ...]]] = MappingProxyType({
    "snapshot-count": (50, 200, 1_000),
    "snapshot-catchup-entries": (5, 50, 500),
    "experimental-snapshot-catchup-entries": (5, 50, 500),
    "compaction-batch-limit": (2, 20),
    "experimental-compaction-batch-limit": (2, 20),
    "backend-batch-limit": (1, 20, 1_000),
})  # fmt: skip
#: In every run: clients that all log in at once would keep a busy machine at hashing passwords.
_ALWAYS: Final[Mapping[str, int]] = MappingProxyType({"bcrypt-cost": 4})
#: Every flag that a plan may name.
FLAGS: Final = (*SMALL, *_ALWAYS)
_SNAPSHOT_COUNT, _CATCHUP_ENTRIES = 100_000, 5_000  # as usual
_SHARE: Final = 0.5  # so many of them are not as usual
_HELP_SECONDS: Final = 30.0


def draw_flags(seed: int, program: Sequence[str]) -> dict[str, int]:
    """What is small in one run of a program; a function of the seed and of the flags that it has."""
    draw = stream(seed, "against/flags")
    known = _flags_of(tuple(program))
    drawn = {name: (draw.random() < _SHARE, draw.choice(values)) for name, values in SMALL.items()}
    chosen = {**_ALWAYS, **{name: value for name, (small, value) in drawn.items() if small}}
    return {
        name: value
        for name, value in chosen.items()
        if name in known and not (name.startswith(_OLD) and name.removeprefix(_OLD) in known)
    }


def entries_kept(flags: Mapping[str, int]) -> int:
    """So many entries at least a leader has in its log: who lacks more may need a snapshot."""
    catchup = [value for name, value in flags.items() if name.endswith("snapshot-catchup-entries")]
    return flags.get("snapshot-count", _SNAPSHOT_COUNT) + max(catchup, default=_CATCHUP_ENTRIES)


def flags_of_fields(fields: Mapping[str, object], program: Sequence[str]) -> tuple[str, ...]:
    """Fields of ``MemberConfig`` as flags, as far as a program has them; floats are seconds."""
    known = _flags_of(tuple(program))
    found = []
    for field, value in fields.items():
        flag = field.removesuffix("_ms").replace("_", "-")
        name = next((name for name in (flag, f"{_OLD}{flag}") if name in known), None)
        if name is not None:
            text = f"{value:g}s" if isinstance(value, float) else str(value).lower()
            found.append(f"--{name}={text}")
    return tuple(found)


def words_of(flags: Mapping[str, int]) -> tuple[str, ...]:
    """Flags as on a command line."""
    return tuple(f"--{name}={value}" for name, value in flags.items())


@cache
def _flags_of(program: tuple[str, ...]) -> frozenset[str]:
    """Empty when the program has no help, or does not end."""
    try:
        said = subprocess.run([*program, "--help"], capture_output=True, text=True, timeout=_HELP_SECONDS)
    except (OSError, subprocess.TimeoutExpired):
        return frozenset()
    return frozenset(re.findall(r"--([a-z][a-z0-9-]+)", said.stdout + said.stderr))
