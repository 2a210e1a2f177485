"""The definition of ``top``, a Tercet extension."""

from __future__ import annotations

from typing import Final

from .command import Command

TOP: Final = Command(
    "top",
    "Shows the busiest clients and key prefixes of the last minute",
    "commands.traffic:top",
    long=(
        "Shows the busiest clients and key prefixes of the last minute, by requests and by bytes, and the\n"
        "largest and slowest requests. One endpoint reports on all members. Requires the root role.\n\n"
        "Amounts are estimated from a sample. Bytes are those of requests, responses and watch events.\n"
        "A client with little traffic may be missing, and the v2 API is not counted. The report has keys,\n"
        "but no values, and needs no quorum. On a client's host, 'ss -tnp' names the process of its port.\n"
        "For the leader and the replication lag, use 'tercet top'."
    ),
    hidden=True,  # abbreviations and suggestions must match etcdctl's
    is_ours=True,
)
