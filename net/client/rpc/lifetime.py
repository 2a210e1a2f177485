"""A client works only while it is open, and only in the process that has opened it."""

import os


class CannotWait(RuntimeError):
    """The caller must not wait for the loop, which is gone or could not run meanwhile."""


class ClientClosed(CannotWait):
    """The client was closed before an operation completed. A pending write may have been applied."""

    def __init__(self, message: str = "the client is closed: use it inside its `with` or `async with` block"):
        super().__init__(message)


class ForkGuard:
    """Detects use in a child process, which shares the parent's sockets and lacks its threads."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    @property
    def forked(self) -> bool:
        """Whether the current process differs from the one that created the guard."""
        return os.getpid() != self._pid

    def check(self) -> None:
        """Raise ``CannotWait`` in a child process."""
        if os.getpid() != self._pid:
            raise CannotWait(
                f"this client, watch or scope belongs to process {self._pid} and cannot be used after"
                " fork(): open a new one in the child process"
            )
