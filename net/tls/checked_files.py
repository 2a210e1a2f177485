"""The last contents of a port's TLS files that passed the check of a start.

An operator copies a certificate, its key and the CA one at a time, and may forget one. All listeners and
dialers of the port share these contents, so even one that has never connected survives such a mistake.
The revocation list is not among them: a handshake fails while that file is unreadable.
"""

from __future__ import annotations

import errno
from collections.abc import Callable

from .context import ClientCredentials, ServerCredentials, peer_client_tls, read_files
from .memory_files import MemoryFiles
from .settings import HasDisk, TlsError, TlsSettings


class CheckedFiles:
    """Implements ``TlsFiles``. Any thread may call it.

    Args:
        verify: A further check, which raises ``TlsError``. None: the files only have to load, as in etcd.
        ca_file: A further file that ``verify`` reads, or "".
    """

    def __init__(
        self,
        world: HasDisk,
        settings: TlsSettings,
        verify: Callable[[HasDisk], None] | None = None,
        ca_file: str = "",
    ) -> None:
        self._world = world
        self._settings = settings._replace(files=None)
        self._verify = verify
        own = (settings.cert_file, settings.key_file, settings.client_cert_file, settings.client_key_file)
        self._paths = [path for path in (*own, settings.trusted_ca_file, ca_file) if path]
        self._accepted: MemoryFiles | None = None
        self._error = ""  # of the last reload that had a free descriptor

    def in_use(self) -> HasDisk:
        return self._accepted or self._world

    def reload(self, *, even_if_unchanged: bool = False) -> str:
        """See ``TlsFiles.reload``."""
        try:
            contents = read_files(self._world, self._paths)
            if even_if_unchanged or contents != self._accepted:
                self._check(contents)
        except OSError as problem:
            # A burst of connections would otherwise make all members advise replacing intact files.
            if problem.errno not in (errno.EMFILE, errno.ENFILE):
                self._error = problem.strerror or str(problem)
        except TlsError as problem:
            self._error = str(problem)
        else:
            self._accepted = contents
            self._error = ""
        return self._error

    def _check(self, contents: MemoryFiles) -> None:
        if self._verify is not None:
            self._verify(contents)
        if contents != self._accepted:  # loading does not depend on the time
            ServerCredentials(contents, self._settings).context()
            if self._settings.client_cert_file:
                ClientCredentials(contents, peer_client_tls(self._settings)).context()
