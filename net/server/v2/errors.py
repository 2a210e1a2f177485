"""What pages of API 2 other than ``/v2/keys`` say when they refuse: a message as JSON, without a line end."""

from __future__ import annotations

from collections.abc import Sequence

from tercet.core.v2.responses import go_json

from ..http.handlers import JSON, Response

__all__ = ["complaint", "no_credentials"]


def complaint(status: int, text: str, headers: Sequence[tuple[str, str]] = (JSON,)) -> Response:
    """Refuse with a message."""
    return Response(status, list(headers), go_json({"message": text}))


def no_credentials() -> Response:
    """Refuse somebody who is not root."""
    return complaint(401, "Insufficient credentials")
