"""The actions that the lab adds to those of the model checker, and their random generation."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterable
from enum import IntEnum

from ..random.choices import RandomChoices
from ..random.schedule import Action, ActionKind, Settings
from .clients import KEYS, OPERATIONS

__all__ = [
    "CLIENTS",
    "LabAction",
    "LabChoices",
    "pack_call",
    "pack_groups",
    "random_call",
    "unpack_call",
    "unpack_groups",
]

CLIENTS = 3  # in the fault phase


class LabAction(IntEnum):
    """More values for ``Action.act``. A request for a node that is not a leader goes to the next leader."""

    SPLIT = 32  # at, amount: see ``pack_groups``; replaces all partitions, and lasts until the next SPLIT
    REPLAY = 33  # at, node: link, amount: a time; the last message sent by then arrives (again), extra: skip
    CALL = (
        34  # at, node, amount: see ``pack_call``, extra: the client, which retries if it has a call pending
    )
    READ = 35  # never in a schedule: enables ``on_read`` for gets
    REPEAT = 36  # at, node, amount: a copy of this many writes before the latest arrives
    RECONFIGURE = 37  # at, node, amount: the server to add or, if it is a member, to remove
    PROBE = 38  # at, node: link, amount: prev_log_index, extra: number of entries; see ``LabWorld._probe``


def pack_groups(groups: Iterable[Iterable[int]]) -> int:
    """Pack groups of connected servers into an integer. A server in no group is isolated."""
    return sum(number << 4 * server for number, group in enumerate(groups, 1) for server in set(group))


def unpack_groups(packed: int, servers: Iterable[int]) -> list[list[int]]:
    """Unpack the result of ``pack_groups``. An isolated server gets a group of its own."""
    groups: dict[int, list[int]] = {}
    for server in servers:
        groups.setdefault(packed >> 4 * server & 15 or -server, []).append(server)
    return list(groups.values())


def pack_call(operation: str, key: str, *, lost: bool = False) -> int:
    """Pack a client's call into an integer. ``lost`` drops the responses until the client retries."""
    return OPERATIONS.index(operation) << 2 | KEYS.index(key) << 1 | lost


def unpack_call(packed: int) -> tuple[str, str, bool]:
    """Unpack the result of ``pack_call``."""
    return OPERATIONS[packed >> 2], KEYS[packed >> 1 & 1], bool(packed & 1)


def random_call(rng: random.Random) -> int:
    """Return a packed call. Most are appends to one key, whose value then shows the order of all of them."""
    operation = rng.choices(OPERATIONS, (4, 5, 1))[0]
    return pack_call(operation, KEYS[rng.random() < 0.2], lost=rng.random() < 0.2)


class LabChoices(RandomChoices):
    """Adds the lab's actions to the faults of ``RandomChoices``."""

    def __init__(self, settings: Settings, acts: Collection[int]) -> None:
        super().__init__(settings, acts)
        rng = self._rng
        self._extras = [
            act for act in (LabAction.REPLAY, LabAction.REPEAT) if act in acts and rng.random() < 0.6
        ]
        self._extras += [LabAction.CALL] * 3 * (LabAction.CALL in acts)
        self._extras += [LabAction.RECONFIGURE] * (LabAction.RECONFIGURE in acts)
        planned = [Action(ActionKind.HURRY, 1, rng.randint(1, settings.voters or settings.nodes), 1)]
        for _ in range(rng.choice((4, 12)) * len(self._extras)):
            planned.append(self._extra(rng.randrange(settings.duration_us), rng.randint(1, settings.nodes)))
        self._plan(planned)

    def _extra(self, at: int, node: int) -> Action:
        rng, nodes = self._rng, self.settings.nodes
        act = rng.choice(self._extras)
        if act == LabAction.REPLAY:
            sender = (node + rng.randrange(nodes - 1)) % nodes + 1
            return Action(act, at, sender * 16 + node, rng.randint(0, at))
        if act == LabAction.CALL:
            return Action(act, at, node, random_call(rng), rng.randint(1, CLIENTS))
        return Action(act, at, node, rng.randint(1, nodes))

    def _change(self, at: int, leader: int) -> Action:
        return Action(
            LabAction.RECONFIGURE, at, self._node(leader), self._rng.randint(1, self.settings.nodes)
        )

    def elected(self, now: int, leader: int) -> tuple[Action, ...]:
        """Also send requests and old messages to the new leader while its first entries are in flight."""
        reactions = list(super().elected(now, leader))
        for _ in range(self._rng.randint(0, 3) if self._extras else 0):
            at = self._unique_time(now + self._rng.randint(0, 3 * self.settings.latency_us))
            reactions.append(self._take(self._extra(at, leader)))
        return tuple(reactions)
