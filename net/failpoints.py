"""gofail-compatible failpoints for a real member, controlled over a separate HTTP port.

The protocol, names and terms are those of ``gofail``, which etcd's robustness tests use. ``GOFAIL_HTTP`` sets
the address (failpoints are disabled without it) and ``GOFAIL_FAILPOINTS`` the initial terms. ``GET /`` lists
``name=terms``, ``PUT /name`` sets a failpoint and ``DELETE /name`` clears it.

A term is ``off``, ``panic``, ``sleep(ms)`` or ``sleep("1s")``, optionally prefixed with ``N*`` (the first N
hits) or ``P%`` (a probability). ``->`` chains terms; each is exhausted before the next applies. ``return`` is
accepted and ignored. Each etcd failpoint name maps to the equivalent Tercet failpoint.

In etcd, a sleep blocks one goroutine. Here it blocks the task that hit the failpoint, so the member keeps
serving, including the request that clears the failpoint.
"""

from __future__ import annotations

import os
import random
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from .config import MemberConfig
from .flags.goflags.go_format import parse_duration
from .server.http.handlers import TEXT, Request, Response, plain_error
from .telemetry.log_queue import flush_logs
from .world import World

__all__ = ["ETCD_FAILPOINTS", "FailPoints"]

#: Maps etcd's failpoint names to ours (``Probe.point``). See ``_point_of`` for where a term sleeps.
ETCD_FAILPOINTS: Final[Mapping[str, str]] = {
    "raftBeforeSave": "wal.append.before",
    "raftAfterSave": "wal.append.after",
    "raftAfterWALRelease": "wal.release.removed",
    "raftBeforeApplySnap": "committer.install.staged",
    "raftAfterApplySnap": "committer.install.done",
    "applyBeforeOpenSnapshot": "committer.install.renamed",
    "raftBeforeSaveSnap": "committer.install.durable",
    "raftAfterSaveSnap": "committer.release.announced",
    "beforeCommit": "committer.commit.before",
    "afterCommit": "committer.commit.after",
    "compactBeforeSetFinishedCompact": "committer.purge.done",
    "defragBeforeCopy": "committer.defragment.before",
    "defragBeforeRename": "committer.defragment.after",
}
_TERM: Final = re.compile(r"(?:(\d+)\*|(\d+(?:\.\d+)?)%)?(off|panic|sleep|return|print|break)(?:\((.*)\))?")


@dataclass(slots=True)
class _Term:
    action: str
    seconds: float = 0.0
    left: int = -1  # remaining hits; -1: unlimited
    probability: float = 1.0


def _read_terms(text: str) -> list[_Term]:
    """Parse a chain of terms. Raises ``ValueError`` if it is malformed."""
    found: list[_Term] = []
    for part in text.strip().split("->"):
        match = _TERM.fullmatch(part.strip())
        if match is None:
            raise ValueError(f"failpoint: could not parse {part.strip()!r}")
        count, probability, action, argument = match.groups()
        seconds = 0.0
        if action == "sleep":
            word = (argument or "").strip('"')
            seconds = int(word) / 1000 if word.isdecimal() else parse_duration(word)
        part_of = float(probability) / 100 if probability else 1.0
        found.append(_Term(action, seconds, int(count) if count else -1, part_of))
    return found


def _point_of(name: str, term: _Term) -> str:
    """Return the Tercet failpoint at which ``term`` of an etcd failpoint runs.

    etcd saves in its Raft loop, so a sleep there also blocks linearizable reads. Blocking only the WAL writer
    would let clients time out so many writes that etcd's linearizability checker does not finish.
    """
    in_raft_task = term.action == "sleep" and name in ("raftBeforeSave", "raftAfterSave")
    return "loop.applied" if in_raft_task else ETCD_FAILPOINTS[name]


class FailPoints:
    """The active failpoints, by etcd name, and their HTTP handler (``net.server.http.handlers.Router``)."""

    gateway: Final = None
    config: Final = MemberConfig()

    def __init__(self, initial: str = "") -> None:
        self._terms: dict[str, tuple[str, list[_Term]]] = {}
        for part in filter(None, initial.split(";")):
            name, _, text = part.partition("=")
            self.set(name.strip(), text)

    def set(self, name: str, text: str) -> None:
        """Set a failpoint. Raises ``ValueError`` for an unknown name or malformed terms."""
        if name not in ETCD_FAILPOINTS:
            raise ValueError(f"failpoint: failpoint {name} does not exist")
        self._terms[name] = text.strip(), _read_terms(text)

    def clear(self, name: str) -> bool:
        """Clear a failpoint and return whether it was set."""
        return self._terms.pop(name, None) is not None

    def reach(self, point: str) -> float | None:
        """Run the term that is set for a Tercet failpoint. Return the seconds to sleep, or None."""
        for name, (_, terms) in self._terms.items():
            term = next((term for term in terms if term.left), None)
            if term is None or point != _point_of(name, term) or random.random() >= term.probability:
                continue
            term.left -= term.left > 0
            if term.action == "panic":
                flush_logs()
                sys.stderr.write(f"panic: failpoint panic: {name}\n")
                sys.stderr.flush()
                os._exit(2)
            if term.seconds:
                return term.seconds
        return None

    async def handle(self, world: World, request: Request) -> Response:
        """Handle a gofail HTTP request."""
        name = request.path.lstrip("/")
        if request.method == "GET":
            if name and name not in self._terms:
                return plain_error(404, f"failed to GET: failpoint: failpoint {name} is disabled")
            lines = [f"{one}={self._terms.get(one, ('', []))[0]}\n" for one in sorted(ETCD_FAILPOINTS)]
            return Response(200, [TEXT], (f"{self._terms[name][0]}\n" if name else "".join(lines)).encode())
        if request.method == "PUT":
            try:
                self.set(name, request.body.decode("utf-8", "replace"))
            except ValueError as problem:
                return plain_error(400, f"failed to set failpoint {name}: {problem}")
            return Response(204, [])
        if request.method == "DELETE":
            if self.clear(name):
                return Response(204, [])
            return plain_error(400, f"failed to delete failpoint {name}: failpoint: failpoint is disabled")
        return plain_error(405, "Method not allowed")
