"""The definition of ``served``, a Tercet extension."""

from __future__ import annotations

from typing import Final

from .command import Command

SERVED: Final = Command(
    "served [class]",
    "Lists the served keys, with their classes and processes",
    "commands.served:served",
    long=(
        "Lists the keys under which processes serve remote methods, of all classes or of one. Requires a\n"
        "quorum, and read permission on tercet/serve/, or on tercet/serve/CLASS/ for one class.\n\n"
        "PROCESS is HOST:PID. TOKEN is the fencing token, which rises with each takeover. A lost process\n"
        "stays listed until its lease expires. A name with spaces or control characters appears as a JSON\n"
        "string. Use -w json for scripts.\n\n"
        "$ served\n$ served Session"
    ),
    hidden=True,  # abbreviations and suggestions must match etcdctl's
    is_ours=True,
)
