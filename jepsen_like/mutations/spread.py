"""Planted bugs in ``Client.spread``."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from tercet.core.assignment import Candidate
from tercet.net.client.holding.lease import Lease
from tercet.net.client.recipes.spread import view
from tercet.net.client.recipes.spread.claim import Run
from tercet.net.client.recipes.spread.participant import Participant
from tercet.net.client.recipes.spread.supervisor import Supervisor
from tercet.net.client.rpc.values import Delete, Put

from .mutation import Mutation, replaced

_missing_writes = Participant._missing_writes


def _release_when_cancelled(self: Participant, lease: Lease) -> Iterator[Put | Delete]:
    yield from _missing_writes(self, lease)
    for key, claim in self._claims.items():
        if claim.lost and self._serving.get(key) is claim:
            yield Delete(claim.key)


async def _keep_running(*_: object) -> None:
    """Ignore the deletion of a row."""


MUTATIONS = (
    Mutation(
        "spread-reuses-token",
        "Tercet",
        "A task starts again with the same token, although a write of its last run may still arrive.",
        "a task that ends after a write with an unknown outcome",
        partial(replaced, Run, "has_unknown_write", property(lambda _: False)),
        world="simulated",
    ),
    Mutation(
        "spread-releases-early",
        "planted",
        "A node releases a key when it cancels the task, and not when the task has ended.",
        "a slow cleanup during a move",
        partial(replaced, Participant, "_missing_writes", _release_when_cancelled),
        world="simulated",
    ),
    Mutation(
        "spread-settles-early",
        "Tercet",
        "A node gets its share as soon as it is listed.",
        "a node in a crash loop",
        partial(replaced, view, "Candidate", lambda name, keys, _: Candidate(name, keys, is_settled=True)),
        world="simulated",
    ),
    Mutation(
        "spread-ignores-deletion",
        "planted",
        "The deletion of a row does not cancel its task.",
        "a row that another client deletes",
        partial(replaced, Supervisor, "_cancel_deleted", _keep_running),
        world="simulated",
    ),
)
