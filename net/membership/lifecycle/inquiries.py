"""Request the reports of other nodes, each on a new connection, and log what this node waits for."""

from __future__ import annotations

import math
import ssl
from typing import Final

import msgspec
import trio

from tercet.core.incarnation import Claim
from tercet.core.lifecycle import PEERS_MAX, NodeReport, Wait
from tercet.core.members import Members, initial_voters
from tercet.core.raft.log import Log
from tercet.core.wire.peer import PeerProtocolError

from ...common.quorum_advice import LOST_QUORUM_ADVICE
from ...config.member_config import MemberConfig
from ...connections.dial import Dialer
from ...tls.context import peer_client_tls
from ...tls.listener import HANDSHAKE_SECONDS
from ...tls.mismatch import MAY_REQUIRE_SECRET, SecretMismatch
from ...world import World
from ..peer_members import fetch_report
from ..recovery_hints import describe

_STEP_TIMEOUTS: Final = 2  # peer timeouts to connect, and again to respond; a lookup has no limit
_URLS_MAX: Final = 4 * PEERS_MAX  # in one round; the listed peers come first
QUIET_SECONDS: Final = 4.0  # Fixed: affects only the log. Nodes rarely start simultaneously.
_WRONG_PORT: Final = "check that this is its peer port"
_OTHER_CA: Final = "and that both nodes use TLS with one CA, or have one secret"


def with_data(report: NodeReport, cluster_id: int, claim: Claim, members: Members, log: Log) -> NodeReport:
    """Add the state of a node to its ``empty_report``."""
    founders = initial_voters(map(log.entry, range(log.base_index + 1, log.last_index + 1)))
    return msgspec.structs.replace(
        report,
        cluster_id=cluster_id,
        claim=claim,
        members=members.all(),
        founding_entries=log.entries(1, len(founders)) if founders else (),
        members_index=log.last_index,
        last_term=log.last_term,
        last_index=log.last_index,
    )


class Inquirer:
    """Sends the inquiries of the node with ``member_id``. ``note`` ends each of its warnings."""

    def __init__(self, world: World, config: MemberConfig, member_id: int, note: str = "") -> None:
        self.reason = "it is querying its peers"  # of the latest warning, without the note
        self._note = note
        self._world = world
        self._config = config
        self._member_id = member_id
        self._dialer = Dialer(world, peer_client_tls(config.peer_tls))
        self._started_at = world.clock.monotonic()

    async def query(self, url: str, *, apply_as: str = "") -> NodeReport | str:
        """Return the report of the node at ``url``, or the reason why there is none.

        Args:
            apply_as: This node's URL, to request its join first. A rejection is returned as a reason.
        """
        step_seconds = _STEP_TIMEOUTS * self._config.peer_timeout
        # After a TLS handshake, the peer may look up the names in this node's certificate.
        response_seconds = max(step_seconds, HANDSHAKE_SECONDS if url.startswith("https") else 0)
        if apply_as:
            response_seconds += self._config.request_timeout
        try:
            connection = await self._dialer.dial(url, timeout=step_seconds)
            report: NodeReport | str = "no response; check that it runs, and that this is its peer port"
            with self._world.clock.timeout(response_seconds):
                report = await fetch_report(connection, self._member_id, apply_as)
            return report
        except SecretMismatch as problem:
            return str(problem)
        except (PeerProtocolError, msgspec.MsgspecError):
            return f"it responds in another protocol; {self._advice()}"
        except (ssl.SSLError, ConnectionResetError, ConnectionAbortedError, BrokenPipeError) as problem:
            return f"{describe(problem)}; {self._advice()}"
        except (OSError, trio.ClosedResourceError) as problem:
            return describe(problem)

    def _advice(self) -> str:
        """Return what to check if a node listens, but does not respond to an inquiry."""
        if self._config.peer_tls.empty:
            return f"{MAY_REQUIRE_SECRET}; also {_WRONG_PORT}"
        return f"{_WRONG_PORT}, {_OTHER_CA}"

    async def query_all(self, own: NodeReport, seconds: float = math.inf) -> dict[str, NodeReport | str]:
        """Query the listed peers and the stored members.

        It returns after ``seconds``, or once a member with a leader confirms one of several voters. Even
        then it waits for the query of this node's own address, which ``lifecycle.is_copy`` needs.
        """
        urls = [*own.peers.values(), *(url for member in own.members for url in member.peer_urls)]
        pending = list(dict.fromkeys(urls))[:_URLS_MAX]
        reports: dict[str, NodeReport | str] = dict.fromkeys(pending, "no response")
        is_confirmed = False

        async def query(url: str) -> None:
            """Record one report, and end the nursery if no further one is needed."""
            nonlocal is_confirmed
            node = reports[url] = await self.query(url)
            pending.remove(url)
            if isinstance(node, NodeReport) and node.has_leader and node.shares_incarnation(own):
                stored = node.member(own.member_id)
                if stored is not None and own.url in stored.peer_urls and len(own.voter_ids()) > 1:
                    is_confirmed = True
            if not pending or (is_confirmed and own.url not in pending):
                nursery.cancel_scope.cancel()

        with self._world.clock.timeout(seconds):
            async with trio.open_nursery() as nursery:
                for url in reports:
                    nursery.start_soon(query, url)
                await self._world.clock.sleep(QUIET_SECONDS)
                self._log(f"no response yet from {', '.join(pending)}, or from the name server")
        return reports

    async def wait(self, wait: Wait) -> None:
        """Log a reason if it is new or due again, and sleep until the next attempt."""
        clock = self._world.clock
        if clock.monotonic() - self._started_at < QUIET_SECONDS:
            await clock.sleep(self._config.peer_timeout / 4)
            return
        self._log(f"{wait.reason}; {LOST_QUORUM_ADVICE}" if wait.lacks_quorum else wait.reason)
        await clock.sleep(self._config.peer_timeout)

    def _log(self, reason: str) -> None:
        self.reason = reason
        self._world.probe.log("warn", "waiting for peers", reason=reason + self._note)
