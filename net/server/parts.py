"""The components of a member on which its services are built."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ..replica.peer_calls import PeerCalls
from ..replica.replica import Replica
from ..replica.startup_gate import StartupGate
from ..storage.committer import Committer
from ..telemetry.flight_recorder import FlightRecorder


class MemberParts(msgspec.Struct, frozen=True):
    """Complete at construction: no component fills in an attribute of another."""

    replica: Replica
    peer_calls: PeerCalls
    gate: StartupGate
    committer: Committer
    recorder: FlightRecorder
    #: Returns the database's size on disk and its size in use, in bytes.
    database_size: Callable[[], tuple[int, int]]
    #: Writes the buffered responses of all client connections.
    flush: Callable[[], None]
    #: Returns the part of ``MemberReport.warning`` that concerns the TLS files.
    warning: Callable[[], str]
