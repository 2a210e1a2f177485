"""The declaration ``presence``, which joins a class with remote methods to a field of a state machine.

``net.statemachine`` knows only the name of that class. Its ``evaluator.presence_feed`` follows the keys.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import Any

from ...statemachine.declare import FieldOptions, Presence
from .method import DECORATED_CLASSES, declaring_class


def presence(kind: type | str, /, *, on_change: str | None = None, formerly: str = "") -> Any:
    """Declare a read-only ``Table[str, int]`` with the token of each served key of a class.

    The token is the revision at which the newest ``Client.serve`` has taken the key. That is the block's
    ``held.revision``, unless ``serve`` was given a ``held``. A dead process's keys go when its lease expires.

    The leader writes the table, so it trails the keys: by one log entry, and by one more for each 256 changes
    that are waiting. A command that only the present instance may call therefore needs ``held``.

    Whoever may read the table through the state machine sees these keys, without any permission on
    ``tercet/serve/``.

    Args:
        kind: The class that declares the remote methods. The table includes the instances of its subclasses.
            Pass its name to avoid a circular import. A member then checks the name when it starts: it raises
            ``TypeError`` if its process has imported classes with remote methods, but not this one. If it has
            imported none, it cannot check the name, and logs a warning to ``tercet.remote``.
        on_change: The name of a command that takes a key. It runs like a timer after that key has come, gone,
            or got another token. One run may cover several changes, so the command must read the table.
            None: no command runs.
        formerly: The previous name of the field, as in ``tercet.field``.

    Restores and compactions:
        After a restore, or an import or a renaming of the state machine, the leader compares the whole table
        with the served keys, and runs ``on_change`` for each difference. Commands see a partly updated table
        meanwhile.

        The leader also does so if a compaction discards changes of served keys before it has read them.
        ``on_change`` then misses a key that has both appeared and disappeared in the discarded changes.

    Releases:
        If a release adds the field or names another class, the leader compares the whole table too.

        If a release removes the field, or makes it an ordinary one, its rows are deleted, and ``on_change``
        does not run.

        To make an ordinary field a presence table, raise the version and write an ``upgrade``. The upgrade
        deletes the old rows, which ``former_value`` returns.

    Example::

        class Session:
            @tercet.remote
            async def ping(self) -> None: ...

        class Fleet(tercet.StateMachine):
            online: tercet.Table[str, int] = tercet.presence(Session, on_change="refresh")
            last_seen: tercet.Table[str, float]

            @tercet.command
            def refresh(self, agent: str) -> None:
                self.last_seen[agent] = self.now()

        fleet = Fleet()
        fleet.set_presence(fleet.online, "a1", 7)  # in a cluster: db.serve(Session(), "a1")
        assert "a1" in fleet.last_seen

    Raises:
        TypeError: ``kind`` declares no remote method, or is no name of a class. The class statement raises it
            too, if the field has another type, or if ``on_change`` names no command that takes one ``str``.
    """
    if isinstance(kind, str) and not kind.isidentifier():
        raise TypeError(f"presence needs a class or its plain name, as in 'Session', got {kind!r:.100}")
    if on_change is not None and not isinstance(on_change, str):
        raise TypeError(f"on_change must be the name of a command, as in 'refresh', got {on_change!r:.100}")
    if isinstance(kind, str):
        return FieldOptions(formerly, ..., Presence(kind, on_change, partial(_check_name, kind)))
    declaring = declaring_class(kind)
    if declaring is not kind:
        raise TypeError(
            f"presence({kind.__name__}) would list every {declaring.__name__}, because that class declares"
            f" the remote methods: pass {declaring.__name__}, or move the declarations into {kind.__name__}"
        )
    return FieldOptions(formerly, ..., Presence(kind.__name__, on_change))


def _check_name(service: str, field: str) -> None:
    """Raise ``TypeError`` if this process shows that no instance has the name that ``field`` follows."""
    services = set()
    for kind in list(DECORATED_CLASSES):
        with suppress(TypeError):  # it cannot be served
            services.add(declaring_class(kind).__name__)
    if service in services:
        return
    text = (
        f"{field} has presence({service!r}), but this program has no class of that name that declares remote"
        " methods: correct the name, or import the class before the member starts"
    )
    if services:
        raise TypeError(text)
    logging.getLogger("tercet.remote").warning("%s", text)  # only other programs may have such classes
