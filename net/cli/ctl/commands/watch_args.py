"""Parse ``watch`` arguments: keys from the command line or environment, and a command after ``--``."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.config.goflags.go_format import quoted

from .kv import key_range

WRONG_NUMBER: Final = "bad number of arguments"
KEY_AND_END: Final = 2


class BadWatch(ValueError):
    """The watch arguments are inconsistent or conflict with the environment."""


@dataclass(frozen=True, slots=True)
class WatchArgs:
    """The key arguments and the command to run for each event (empty for none)."""

    keys: tuple[bytes, ...]
    command: tuple[str, ...]

    def request(self, *, prefix: bool, revision: int, prev_kv: bool, notify: bool) -> rpc.WatchCreateRequest:
        """Build the request. With more than two keys, only the first is used. Raises ``BadWatch``."""
        if not self.keys:
            raise BadWatch(WRONG_NUMBER)
        has_end = len(self.keys) == KEY_AND_END
        if has_end and prefix:
            raise BadWatch("`range_end` and `--prefix` are mutually exclusive")
        given_end = self.keys[1] if has_end else b""
        key, end = key_range(self.keys[0], given_end, prefix=prefix, from_key=False)
        return rpc.WatchCreateRequest(
            key=key, range_end=end, start_revision=revision, prev_kv=prev_kv, progress_notify=notify
        )


def keys_of_environment(environment: Mapping[str, str]) -> tuple[str, str]:
    """Return the key and range end from the environment ("" if unset). Raises ``BadWatch``."""
    key = environment.get("ETCDCTL_WATCH_KEY", "")
    end = environment.get("ETCDCTL_WATCH_RANGE_END", "")
    if end and not key:
        raise BadWatch(f"ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={quoted(end)}")
    return key, end


def parse_watch_args(arguments: Sequence[str], dash: int, environment: Mapping[str, str]) -> WatchArgs:
    """Parse the arguments. ``dash`` is the position of ``--``, or -1. Raises ``BadWatch``."""
    command: tuple[str, ...] = ()
    keys = list(arguments)
    if dash >= 0:
        keys = list(arguments[:dash])
        command = tuple(arguments[dash:])
        if not command:
            raise BadWatch(f"{WRONG_NUMBER} (found separator --, but no commands)")
    key, end = keys_of_environment(environment)
    if key and keys:
        raise BadWatch(f"{WRONG_NUMBER} (found conflicting environment key)")
    if key:
        keys = [key, end] if end else [key]
    if not keys and not command:
        raise BadWatch(WRONG_NUMBER)
    return WatchArgs(tuple(os.fsencode(word) for word in keys), command)
