"""The state that all handles share, and how a loss passes from one to its children.

Handles form a tree, whose root is a lease:

    lease -> lock, queue item, attempt of a job or served key
    lease -> claim of ``spread`` -> run of a task -> served key

A handle is *lost* once its holder must stop, and *ends* when its block has stopped. Either one loses all of
its descendants, on whichever loop they run. Before a planned loss, ``drain`` lets them finish their work.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TypeAlias

import trio

#: Why a handle was lost: the error that its block raises, or a description such as a ``Reason``.
Cause: TypeAlias = Exception | str


class Handle:
    """Something that a block holds. Any thread may read it, but only its own loop may change it.

    Attributes:
        parent: The handle without which this one is lost; None for a lease.
        cancel_scope: The block runs its body in this scope, which ``lose`` cancels.
        cause: That of the first loss, or None.
        has_ended: The block has stopped.
    """

    def __init__(self, parent: Handle | None) -> None:
        self.parent = parent
        self.cancel_scope = trio.CancelScope()
        self.cause: Cause | None = None
        self.has_ended = False
        self._ancestors: tuple[Handle, ...] = () if parent is None else (parent, *parent._ancestors)
        self._descendants: dict[Handle, trio.lowlevel.TrioToken] = {}  # the attached ones, with their loops

    @property
    def lost(self) -> bool:
        """Whether it was lost or released, as far as the client knows. Sends no request; thread-safe."""
        return self.has_ended or self.cause is not None or (self.parent is not None and self.parent.lost)

    def attach(self) -> None:
        """Internal: until ``end``, call ``lose`` on the current loop when an ancestor is lost or ends."""
        loop = trio.lowlevel.current_trio_token()
        for ancestor in self._ancestors:
            ancestor._descendants[self] = loop  # before the checks, because another thread may lose it now
            if ancestor.cause is not None:
                self.lose(ancestor.cause)
            if ancestor.has_ended:
                self.lose(f"{ancestor!r} was released")

    def lose(self, cause: Cause) -> None:
        """Internal: cancel the body and the descendants. After a loss or the end, this does nothing."""
        if self.cause is None and not self.has_ended:
            self.cause = cause
            self.cancel_scope.cancel()
            self._lose_descendants(cause)

    def end(self) -> None:
        """Internal: make the handle lost without cancelling its body, and lose its descendants."""
        self.has_ended = True
        for ancestor in self._ancestors:
            ancestor._descendants.pop(self, None)
        if self._descendants:
            self._lose_descendants(f"{self!r} was released")

    def drain(self) -> bool:
        """Internal: announce a planned loss. Return whether running work needs more time. Thread-safe."""
        are_busy = [descendant.drain() for descendant in list(self._descendants)]
        return any(are_busy) and not self.lost

    def _lose_descendants(self, cause: Cause) -> None:
        if not self._descendants:
            return
        # The garbage collector may end a block outside Trio.
        own_loop = trio.lowlevel.current_trio_token() if trio.lowlevel.in_trio_run() else None
        for descendant, loop in self._descendants.copy().items():
            if loop is own_loop:
                descendant.lose(cause)
            else:
                with suppress(trio.RunFinishedError):
                    loop.run_sync_soon(descendant.lose, cause)
