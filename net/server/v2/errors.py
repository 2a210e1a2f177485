"""What pages of API 2 other than ``/v2/keys`` say when they refuse: a message as JSON, without a line end."""

from __future__ import annotations

from collections.abc import Sequence

from tercet.core.v2.responses import go_json

from ..http.handlers import JSON, Answer

__all__ = ["complaint", "no_credentials"]


def complaint(status: int, text: str, headers: Sequence[tuple[str, str]] = (JSON,)) -> Answer:
    """Refuse with a message."""
    return Answer(status, list(headers), go_json({"message": text}))


def no_credentials() -> Answer:
    """Refuse somebody who is not root."""
    return complaint(401, "Insufficient credentials")
