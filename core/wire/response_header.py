"""Prepend etcd's response header to a serialized response without decoding it.

Every response message has ``ResponseHeader header = 1``. A protobuf message is a concatenation of fields, so
the state machine serializes its response without the header and the serving member prepends the header's
bytes. Only the revision and the term ever change.
"""

from __future__ import annotations

from .varint import encode_varint

# The protobuf tags of the header's fields.
_CLUSTER = b"\x08"
_MEMBER = b"\x10"
_REVISION = b"\x18"
_TERM = b"\x20"


def _ids(cluster_id: int, member_id: int) -> bytes:
    cluster = _CLUSTER + encode_varint(cluster_id) if cluster_id else b""
    member = _MEMBER + encode_varint(member_id) if member_id else b""
    return cluster + member


class HeaderPrefix:
    """Header encoder for one member. Encodes the IDs once and caches the last header.

    Consecutive responses at the same revision cost two comparisons each.
    """

    __slots__ = ("_ids", "_last_header", "_revision", "_term", "_term_field")

    def __init__(self, cluster_id: int, member_id: int) -> None:
        self._ids = _ids(cluster_id, member_id)
        self._revision: int | None = None
        self._term = 0
        self._term_field = b""
        self._last_header = b""

    def encode(self, revision: int, raft_term: int) -> bytes:
        """Encode field 1 of a response: tag, length and the ``ResponseHeader`` message.

        Args:
            revision: signed 64-bit; 0 means no revision, and -1 occurs in the response for a compacted one.
            raft_term: unsigned 64-bit, as the IDs are.
        """
        if revision != self._revision or raft_term != self._term:
            if raft_term != self._term:
                self._term_field = _TERM + encode_varint(raft_term) if raft_term else b""
                self._term = raft_term
            self._revision = revision
            revision_field = _REVISION + encode_varint(revision) if revision else b""
            length = len(self._ids) + len(revision_field) + len(self._term_field)
            # The tag of field 1, the length (below 128, so one byte), and the three parts.
            self._last_header = b"\x0a%c%b%b%b" % (length, self._ids, revision_field, self._term_field)
        return self._last_header
