"""A class with remote methods, and state machines that follow its keys."""

from __future__ import annotations

import tercet


class Session:
    @tercet.remote
    async def ping(self) -> None:
        pass


class Recording:
    """Records the token that each run of ``on_change`` sees."""

    online: tercet.Table[str, int]
    seen: tercet.Table[str, list[int | None]]
    fails: bool = False

    @tercet.command
    def changed(self, key: str) -> None:
        if self.fails:
            raise RuntimeError("a bug")
        self.seen.setdefault(key, []).append(self.online.get(key))

    @tercet.command
    def set_failing(self, fails: bool) -> None:
        self.fails = fails

    @tercet.query
    def tokens(self) -> dict[str, int]:
        return self.online  # type: ignore[return-value]

    @tercet.query
    def runs(self) -> dict[str, list[int | None]]:
        return dict(self.seen)


class Fleet(Recording, tercet.StateMachine):
    online: tercet.Table[str, int] = tercet.presence(Session, on_change="changed")


class Ordinary(Recording, tercet.StateMachine, name="fleet"):
    """Its table ``online`` is an ordinary one."""

    @tercet.command
    def add(self, key: str) -> None:
        self.online[key] = 1


class Without(tercet.StateMachine, name="fleet"):
    """The release before ``Fleet``."""

    seen: tercet.Table[str, list[int | None]]
    fails: bool = False

    @tercet.query
    def runs(self) -> dict[str, list[int | None]]:
        return dict(self.seen)
