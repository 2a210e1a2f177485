"""Hold client requests after a start until the state includes everything this member has acknowledged.

The backend is committed in batches and the commit index in the log is only a hint, so after a crash both may
lag behind the last response. The log does not: a member applies an entry only after its own log holds it
durably. Every entry that an earlier process exposed is therefore at or before the end of the recovered
log. That end may also be uncommitted and get replaced, so the gate does not wait for its index. It waits
until the last applied entry is at least as up to date, by (term, index) as in section 5.4.1 of the Raft
paper: an applied entry of a later term follows all committed entries of earlier terms.

A member that joins a cluster also waits until it has applied its own addition, so that it serves neither an
empty store nor a state from before auth was enabled.

etcd serves nothing on its client port before it has a quorum. This gate needs a quorum only to learn the fate
of a log tail that is not known to be committed, and it never holds the diagnostic HTTP endpoints.
"""

from __future__ import annotations

from typing import Final

import trio

from ..world import Clock
from .replica import Replica

#: HTTP paths that expose no client data and are served while the gate is closed. None of them may need a
#: user, because the entry that enabled authentication may not be applied yet.
_DIAGNOSTIC_PATHS: Final = frozenset({
    "/config/local/log", "/debug/vars", "/health", "/livez", "/metrics", "/readyz", "/ui", "/ui/", "/version",
})  # fmt: skip
_DIAGNOSTIC_PREFIXES: Final = ("/livez/", "/readyz/", "/ui/scripts/")


class StartupGate:
    """Decides when a member may serve client data. Once open, it stays open.

    Args:
        replica: Must not have run yet, so that its log is the recovered one.
    """

    def __init__(self, clock: Clock, replica: Replica) -> None:
        self._clock = clock
        self._replica = replica
        self._log_end = (replica.state.log.last_term, replica.state.log.last_index)
        self._opened = trio.Event()
        replica.on_applied.append(self._update)
        replica.on_installed.append(lambda _: self._update())
        self._update()

    @property
    def is_open(self) -> bool:
        """Whether client requests are served."""
        return self._opened.is_set()

    async def wait(self) -> bool:
        """Wait until the gate is open, at most for the member's request timeout; return whether it is."""
        if not self.is_open:
            with self._clock.timeout(self._replica.limits.request_timeout):
                await self._opened.wait()
        return self.is_open

    async def admit(self, path: str) -> bool:
        """As ``wait``, for an HTTP request to the decoded ``path``; diagnostic endpoints do not wait."""
        return path in _DIAGNOSTIC_PATHS or path.startswith(_DIAGNOSTIC_PREFIXES) or await self.wait()

    def _update(self) -> None:
        if not self.is_open and self._has_caught_up():
            self._opened.set()

    def _has_caught_up(self) -> bool:
        """Return whether this member has applied its own addition, and all that it may have exposed."""
        machine = self._replica.machine
        is_member = machine.members.get(self._replica.member_id) is not None
        return is_member and (machine.applied_term, machine.applied_index) >= self._log_end
