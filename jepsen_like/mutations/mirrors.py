"""Planted bugs in ``Client.mirror`` and its feed."""

from __future__ import annotations

from functools import partial

from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.mirror.draft import Draft
from tercet.net.client.mirror.follower import Follower
from tercet.net.server.services import machine_table_keys

from .mutation import Mutation, replaced

_publish = Follower._publish
_apply = Draft.apply
_add_changes = machine_table_keys._Page.add_changes


def _count_from_response(self: Follower, confirmed_at: float) -> None:
    is_poll = confirmed_at == self.published.confirmed_at
    _publish(self, confirmed_at if is_poll else self.clock.monotonic())


def _confirm_by_poll(self: Follower, confirmed_at: float) -> None:
    is_poll = confirmed_at == self.published.confirmed_at
    _publish(self, self.clock.monotonic() if is_poll else confirmed_at)


async def _ignore_missing_pages(self: Draft, response: rpc.TableKeysResponse) -> None:
    await _apply(self, response)
    self.is_exact = not response.has_more


def _skip_remaining_changes(self: machine_table_keys._Page, keys: list[bytes]) -> int:
    _add_changes(self, keys)
    return len(keys)


MUTATIONS = (
    Mutation(
        "mirror-age-from-response",
        "planted",
        "A mirror counts its age from the response to a confirmation, and not from its sending.",
        "a response that is delayed while commands are acknowledged",
        partial(replaced, Follower, "_publish", _count_from_response),
        world="simulated",
    ),
    Mutation(
        "mirror-poll-confirms",
        "planted",
        "The response to a long poll resets the age of a mirror.",
        "a member that is behind, or a delayed response",
        partial(replaced, Follower, "_publish", _confirm_by_poll),
        world="simulated",
    ),
    Mutation(
        "mirror-half-loaded",
        "planted",
        "A mirror publishes its rows before the last page has arrived.",
        "a table with several pages",
        partial(replaced, Draft, "apply", _ignore_missing_pages),
        world="simulated",
    ),
    Mutation(
        "mirror-loses-change",
        "planted",
        "A feed moves the cursor past the changes that do not fit into its response.",
        "more changes than one response has room for",
        partial(replaced, machine_table_keys._Page, "add_changes", _skip_remaining_changes),
        world="simulated",
    ),
)
