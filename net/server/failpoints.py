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
from typing import Final, NamedTuple

from ..config.goflags.go_format import parse_duration
from ..config.member_config import MemberConfig
from ..telemetry.log_queue import flush_logs
from ..world import World
from .http.handlers import TEXT, Request, Response, plain_error

#: Maps etcd's failpoint names to ours (``Probe.point``). See ``_point_of`` for where a term sleeps.
ETCD_FAILPOINTS: Final[Mapping[str, str]] = {
    "raftBeforeSave": "wal.append.before",
    "raftAfterSave": "wal.append.after",
    # etcd reaches these six only for a received snapshot. Its tests set one, then isolate the member and poll
    # it. They would wait in vain for a member that had exited at an ordinary truncation of its log.
    "raftBeforeSaveSnap": "committer.install.staged",
    "applyBeforeOpenSnapshot": "committer.install.renamed",
    "raftAfterSaveSnap": "committer.install.durable",
    "raftBeforeApplySnap": "committer.install.durable",
    "raftAfterApplySnap": "committer.install.done",
    "raftAfterWALRelease": "committer.install.done",
    "beforeCommit": "committer.commit.before",
    "afterCommit": "committer.commit.after",
    "compactBeforeSetFinishedCompact": "committer.purge.done",
    "defragBeforeCopy": "committer.defragment.before",
    "defragBeforeRename": "committer.defragment.after",
}
_TERM: Final = re.compile(r"(?:(\d+)\*|(\d+(?:\.\d+)?)%)?(off|panic|sleep|return|print|break)(?:\((.*)\))?")
_UNLIMITED: Final = -1


@dataclass(slots=True)
class _Term:
    action: str
    seconds: float = 0.0
    hits_left: int = _UNLIMITED
    probability: float = 1.0


class _Setting(NamedTuple):
    """The terms of one failpoint, as they were written and as they were parsed."""

    text: str
    terms: list[_Term]

    def current_term(self) -> _Term | None:
        """Return the first term that is not exhausted, or None."""
        return next((term for term in self.terms if term.hits_left != 0), None)


def _read_terms(text: str) -> list[_Term]:
    """Parse a chain of terms. Raises ``ValueError`` if it is malformed."""
    terms: list[_Term] = []
    for part in text.strip().split("->"):
        match = _TERM.fullmatch(part.strip())
        if match is None:
            raise ValueError(f"failpoint: could not parse {part.strip()!r}")
        count, percent, action, argument = match.groups()
        seconds = 0.0
        if action == "sleep":
            duration = (argument or "").strip('"')
            seconds = int(duration) / 1000 if duration.isdecimal() else parse_duration(duration)
        probability = float(percent) / 100 if percent else 1.0
        hits_left = int(count) if count else _UNLIMITED
        terms.append(_Term(action, seconds, hits_left, probability))
    return terms


def _point_of(name: str, term: _Term) -> str:
    """Return the Tercet failpoint at which ``term`` of an etcd failpoint runs.

    etcd saves in its Raft loop, so a sleep there also blocks linearizable reads. Blocking only the WAL writer
    would let clients time out so many writes that etcd's linearizability checker does not finish.
    """
    in_raft_task = term.action == "sleep" and name in ("raftBeforeSave", "raftAfterSave")
    return "loop.applied" if in_raft_task else ETCD_FAILPOINTS[name]


def _panic(name: str) -> None:
    """End the process immediately, with the message and the exit status of a Go panic."""
    flush_logs()
    sys.stderr.write(f"panic: failpoint panic: {name}\n")
    sys.stderr.flush()
    os._exit(2)


class FailPoints:
    """The active failpoints, by etcd name, and their HTTP handler (``net.server.http.handlers.Router``)."""

    gateway: Final = None
    config: Final = MemberConfig()

    def __init__(self, initial: str = "") -> None:
        self._settings: dict[str, _Setting] = {}
        for part in filter(None, initial.split(";")):
            name, _, text = part.partition("=")
            self.set(name.strip(), text)

    def set(self, name: str, text: str) -> None:
        """Set a failpoint. Raises ``ValueError`` for an unknown name or malformed terms."""
        if name not in ETCD_FAILPOINTS:
            raise ValueError(f"failpoint: failpoint {name} does not exist")
        self._settings[name] = _Setting(text.strip(), _read_terms(text))

    def clear(self, name: str) -> bool:
        """Clear a failpoint and return whether it was set."""
        return self._settings.pop(name, None) is not None

    def reach(self, point: str) -> float | None:
        """Run the term that is set for a Tercet failpoint. Return the seconds to sleep, or None."""
        for name, setting in self._settings.items():
            term = setting.current_term()
            if term is None or point != _point_of(name, term):
                continue
            is_triggered = random.random() < term.probability
            if not is_triggered:
                continue
            if term.hits_left != _UNLIMITED:
                term.hits_left -= 1
            if term.action == "panic":
                _panic(name)
            if term.seconds:
                return term.seconds
        return None

    async def handle(self, world: World, request: Request) -> Response:
        """Handle a gofail HTTP request."""
        name = request.path.lstrip("/")
        if request.method == "GET":
            return self._show(name) if name else self._show_all()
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

    def _show(self, name: str) -> Response:
        if name not in self._settings:
            return plain_error(404, f"failed to GET: failpoint: failpoint {name} is disabled")
        return Response(200, [TEXT], f"{self._settings[name].text}\n".encode())

    def _show_all(self) -> Response:
        texts = {name: setting.text for name, setting in self._settings.items()}
        lines = [f"{name}={texts.get(name, '')}\n" for name in sorted(ETCD_FAILPOINTS)]
        return Response(200, [TEXT], "".join(lines).encode())
