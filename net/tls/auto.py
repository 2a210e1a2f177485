"""Self-made certificates for ``--auto-tls`` and ``--peer-auto-tls``, kept in the data directory.

As in etcd: ``<data-dir>/fixtures/client`` and ``.../peer`` hold ``cert.pem`` and ``key.pem``; what is
there is used again. They encrypt, but nobody can verify them: members trust any certificate then.
"""

from __future__ import annotations

import posixpath
from collections.abc import Sequence

from ..world import World
from .settings import TlsError, TlsSettings

__all__ = ["with_certificate"]


def with_certificate(world: World, settings: TlsSettings, folder: str, hosts: Sequence[str]) -> TlsSettings:
    """The settings, with a certificate for ``hosts`` (names or addresses) in ``folder`` if they want one.

    Raises ``TlsError`` for a validity of no years at all, and what the disk raises.
    """
    if not settings.auto:
        return settings
    if not settings.empty:
        world.probe.log(
            "warn", "ignoring automatic TLS since certificates were given", cert=settings.cert_file
        )
        return settings._replace(auto=False)
    if settings.self_signed_years < 1:
        raise TlsError("selfSignedCertValidity is invalid,it should be greater than 0")
    certificate_path, key_path = posixpath.join(folder, "cert.pem"), posixpath.join(folder, "key.pem")
    if not (world.disk.exists(certificate_path) and world.disk.exists(key_path)):
        world.disk.make_dirs(folder)
        from .authority import self_signed  # only here: it takes long to load

        certificate, key = self_signed(hosts, world.clock.wall(), 365 * settings.self_signed_years)
        world.disk.write_atomic(key_path, key)
        world.disk.write_atomic(certificate_path, certificate)
        world.probe.log("info", "created a certificate for automatic TLS", path=certificate_path)
    return settings._replace(cert_file=certificate_path, key_file=key_path)
