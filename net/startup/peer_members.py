"""What a running cluster says of its members at a peer URL: the page ``/members``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import h11
import msgspec
import trio

from tercet.core.members import MemberView

from ..dial import Dialer
from ..world import World
from .http_client import ask

__all__ = ["PATIENT_SECONDS", "MemberRow", "ask_members"]

#: For one member's answer, connecting included, as etcd's: for who can do without, and for who cannot.
ASK_SECONDS: Final = 1.0
PATIENT_SECONDS: Final = 10.0


class MemberRow(msgspec.Struct):
    """One member of an answer: those with client URLs have started before."""

    id: int
    name: str = ""
    peerURLs: list[str] = []
    clientURLs: list[str] = []
    isLearner: bool = False

    def view(self) -> MemberView:
        """The same as the log tells it."""
        return MemberView(
            self.id, self.name, tuple(self.peerURLs), tuple(self.clientURLs), is_learner=self.isLearner
        )

    def go_text(self) -> str:
        """The row as a Go program prints it, which is what etcd's error shows."""
        learner = "true" if self.isLearner else "false"
        return (
            f"&{{ID:{self.id:x} RaftAttributes:{{PeerURLs:[{' '.join(self.peerURLs)}] IsLearner:{learner}}}"
            f" Attributes:{{Name:{self.name} ClientURLs:[{' '.join(self.clientURLs)}]}}}}"
        )


async def ask_members(
    world: World, dialer: Dialer, urls: Iterable[str], seconds: float = ASK_SECONDS
) -> tuple[int, list[MemberRow]] | None:
    """The cluster's id and members, by the first of ``urls`` that answers; None when nobody does.

    Args:
        seconds: How long to wait for each.
    """
    for url in urls:
        with world.clock.timeout(seconds):
            try:
                cluster, body = await _fetch(dialer, url)
                rows = msgspec.json.decode(body, type=list[MemberRow])
            except (OSError, ValueError, trio.ClosedResourceError, h11.ProtocolError) as problem:
                world.probe.log("debug", "could not get cluster response", url=url, error=str(problem))
            else:
                return cluster, rows
    return None


async def _fetch(dialer: Dialer, url: str) -> tuple[int, bytes]:
    """Cluster id and body of ``GET /members``; ``ValueError`` unless the status is 200."""
    answer = await ask(dialer, url, "/members")
    if answer.status != 200:
        raise ValueError(f"status {answer.status}")
    return int(answer.headers.get(b"x-etcd-cluster-id", b"0"), 16), answer.body
