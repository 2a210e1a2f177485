"""The state machine of the samples ``presence-*``."""

import tercet


class Fleet(tercet.StateMachine):
    online: tercet.Table[str, int] = tercet.presence("Session", on_change="changed")
    changes: list[tuple[str, bool]]

    @tercet.command
    def changed(self, key: str) -> None:
        self.changes.append((key, key in self.online))

    @tercet.query
    def read(self) -> tuple[dict[str, int], list[tuple[str, bool]]]:
        return dict(self.online), self.changes
