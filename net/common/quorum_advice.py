"""The next step that every message about a lost quorum gives."""

from typing import Final

#: A clause without a final period. The runbook "Recover from a lost quorum" describes the command.
LOST_QUORUM_ADVICE: Final = (
    "only if a majority of the voters is permanently lost, see 'tercetutl recover --help'"
)
