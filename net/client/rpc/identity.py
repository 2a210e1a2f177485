"""The sans-I/O part of keeping a client with its cluster: which servers it accepts, and how it queries them.

A client remembers the cluster ID of its first response. A later connection carries no request, password or
token until its server has returned the same ID. A connection never changes its server, so calls on an
established connection need no check.

A Tercet member also reports its incarnation (``core.incarnation``), and the client stays with that too. It
moves to a recovered or restored one only if its own has no leader, and never moves back.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from google.protobuf.message import DecodeError

from tercet.core.wire.proto import rpc_pb2 as rpc

from .range_stream import RANGE_STREAM

if TYPE_CHECKING:  # it imports msgspec, which would slow down the start of tercetctl
    from tercet.core.incarnation import Incarnation

#: The low bits of the cluster ID that are random if the cluster is founded with ``--peers``.
RANDOM_CLUSTER_BITS: Final = 40
#: The default ID of ``tercet cluster``, apart from its random bits. It follows from the peer URLs and token.
LOCAL_CLUSTER_ID: Final = 0x6E68C324724D3F65
#: The other members of that cluster. A program that was given no endpoints tries them after port 2379.
LOCAL_FALLBACKS: Final = ("127.0.0.1:22379", "127.0.0.1:32379")

INCARNATION_PATH: Final = "/tercetpb.ClusterHealth/Incarnation"
STATUS_PATH: Final = "/etcdserverpb.Maintenance/Status"
_TXN: Final = "/etcdserverpb.KV/Txn"
#: The methods whose responses do not start with a header. A proxy forwards them too.
_WITHOUT_HEADER: Final = ("/grpc.", "/tercetpb.Machines/Export")

Metadata = tuple[tuple[str, str], ...]


class OtherCluster(ConnectionError):
    """The dial error of an endpoint that belongs to another cluster than the client's."""


class ClusterIdentity:
    """The cluster that a client belongs to.

    Args:
        fallbacks: Endpoints that the user has not named. Until ``cluster_id`` is known, only a member of the
            default ``tercet cluster`` is accepted there.
    """

    def __init__(self, fallbacks: tuple[str, ...] = ()) -> None:
        self.fallbacks = fallbacks
        self.cluster_id = 0  # of the first response; 0 before that
        self.incarnation: Incarnation | None = None  # the first reported one, or its latest successor
        self.former_ids: list[int] = []  # of the incarnations that the client has left
        self.has_met_etcd = False  # a server has lacked ``INCARNATION_PATH``

    def is_successor(self, incarnation: Incarnation) -> bool:
        """Return False for the client's own incarnation, and True for one that it may move to.

        The first incarnation becomes the client's own. Raises ``OtherCluster`` for any other one.
        """
        from tercet.core.incarnation import Claim, Relation, compare  # lazy: slow to import

        if self.incarnation is None:
            self.incarnation = incarnation
        if incarnation.id == self.incarnation.id:
            return False
        own = Claim(self.incarnation, is_committed=True)
        relation = compare(own, Claim(incarnation, is_committed=True), by_clock=True)
        if incarnation.id in self.former_ids or relation is not Relation.SUCCESSOR:
            raise OtherCluster(
                f"incarnation {incarnation.id:x} instead of {self.incarnation.id:x}, and not a later "
                "recovery or restore, so it may issue lower fencing tokens; to use its data, create a new "
                "client or restart the program"
            )
        return True

    def needs_check(self, url: str) -> bool:
        """Return whether a new connection to ``url`` must pass ``check`` before it carries a request."""
        return bool(self.cluster_id) or url in self.fallbacks

    def check(self, url: str, cluster_id: int) -> None:
        """Accept the server at ``url``, which has returned ``cluster_id``, or raise ``OtherCluster``."""
        if not self.cluster_id:
            if (
                url in self.fallbacks
                and cluster_id >> RANDOM_CLUSTER_BITS != LOCAL_CLUSTER_ID >> RANDOM_CLUSTER_BITS
            ):
                raise OtherCluster(
                    f"cluster ID {cluster_id:x} is not that of `tercet cluster`; name this endpoint to use it"
                )
            self.cluster_id = cluster_id
        if cluster_id != self.cluster_id:
            raise OtherCluster(
                f"cluster ID {cluster_id:x} instead of {self.cluster_id:x}; to follow a restored cluster, "
                "create a new client or restart the program"
            )


def identity_queries(token: Metadata) -> Iterator[tuple[str, Metadata]]:
    """Yield the methods and metadata of empty requests that return a cluster ID, to be tried in this order.

    None of them needs a quorum or changes anything. ``token`` is the client's metadata, which may be empty.
    """
    yield STATUS_PATH, ()
    # With auth enabled, Status needs a user, but a transaction without operations needs no permission.
    yield _TXN, ()
    # Only a learner of etcd with auth enabled rejects both.
    if token:
        yield STATUS_PATH, token


def cluster_id_of(path: str, response: bytes) -> int:
    """Return the cluster ID in a response of the method ``path``, or 0 if it has none.

    etcd's gRPC proxy sends no ID in the responses that it makes itself.
    """
    if path.startswith(_WITHOUT_HEADER):
        return 0
    try:
        if path == RANGE_STREAM:
            return rpc.RangeStreamResponse.FromString(response).range_response.header.cluster_id
        # The header is field 1 of every other response, and the only field of this type.
        return rpc.CompactionResponse.FromString(response).header.cluster_id
    except DecodeError:  # the caller of the method reports it
        return 0
