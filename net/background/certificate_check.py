"""Warn, in the log and in the member's report, if its TLS files are unusable or its own chain expires soon.

Open connections outlive their certificates, so the cluster would otherwise look healthy until its next
network fault. The warning fails no probe: certificates that were issued together expire on all members.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from ..config.member_config import MemberConfig
from ..tls.checked_files import CheckedFiles
from ..tls.directory import check_member
from ..tls.settings import TlsSettings
from ..world import World

POLL_SECONDS: Final = 5.0
_LOG_INTERVAL_SECONDS: Final = 86400.0


def with_checked_files(world: World, config: MemberConfig) -> MemberConfig:
    """Return the configuration with ports that reload only the files with which the member could start."""
    verify = None
    ca_file = ""
    if config.tls_dir:
        verify = partial(
            check_member, directory=config.tls_dir, name=config.name, urls=config.advertised_urls
        )
        ca_file = config.client_tls.trusted_ca_file

    def checked(settings: TlsSettings) -> TlsSettings:
        if not _is_checked(settings):
            return settings
        return settings._replace(files=CheckedFiles(world, settings, verify, ca_file))

    return replace(config, client_tls=checked(config.client_tls), peer_tls=checked(config.peer_tls))


def _is_checked(settings: TlsSettings) -> bool:
    # Automatic certificates are not verified, so they keep working after their expiry. A secret's have none.
    return not settings.empty and not settings.auto and not settings.from_secret


class _Warning(NamedTuple):
    text: str  # follows the member's name
    path: str
    hint: str


class CertificateCheck:
    """Polls the certificate files and the wall clock, because either can change at any time."""

    def __init__(self, world: World, config: MemberConfig) -> None:
        self._world = world
        self._name = config.name
        self._ports = [tls for tls in (config.client_tls, config.peer_tls) if _is_checked(tls)]
        self._logged_at = 0.0
        self.is_enabled = bool(self._ports)
        #: ``MemberReport.warning`` as of the last check.
        self.warning = ""

    async def run(self) -> None:
        """Check periodically until cancelled."""
        while True:
            await self._world.clock.sleep(POLL_SECONDS)
            await self.check()

    async def check(self) -> None:
        """Update ``warning``. Log it if it has changed, and then once a day."""
        world = self._world
        now = world.clock.wall()
        unusable = await world.disk.offload(self._reload)
        expiring = await world.disk.offload(partial(self._check_expiry, now))
        warnings = [warning for warning in (expiring, unusable) if warning is not None]
        text = ", and ".join(warning.text for warning in warnings)
        if text != self.warning or now - self._logged_at >= _LOG_INTERVAL_SECONDS:
            for warning in warnings:
                world.probe.log("warn", f"this member {warning.text}", path=warning.path, hint=warning.hint)
            self._logged_at = now
        self.warning = text

    def _reload(self) -> _Warning | None:
        """Reload the files of all ports, and return a warning if a start would reject any."""
        hint = "copy the matching certificate, key and CA before a restart; the last good files stay in use"
        warning = None
        for port in self._ports:
            # Unchanged files fail too after the clock was set back.
            error = port.files.reload(even_if_unchanged=True) if port.files else ""
            if error:
                warning = _Warning(f"has unusable TLS files: {error}", port.cert_file, hint)
        return warning

    def _check_expiry(self, now: float) -> _Warning | None:
        """Return a warning if a certificate in use is expiring at ``now`` (Unix seconds)."""
        from ..tls.expiry import first_expiring  # lazy: slow to import

        expiring = first_expiring(self._world, self._ports, now)
        if expiring is None:
            return None
        if expiring.is_authority:
            subject = "CA"
            hint = 'follow the runbook "Replace the CA"'
        else:
            subject = "certificate"
            hint = (
                f"renew it, as with 'tercet certs --renew --member {self._name}=HOST', and copy the files; "
                "the member reloads them. Clients get no warning, so also renew theirs, with '--client USER'"
            )
        verb = "expires" if now < expiring.expiry.timestamp() else "expired"
        text = f"has a {subject} that {verb} on {expiring.expiry:%Y-%m-%d at %H:%M} UTC"
        return _Warning(text, expiring.path, hint)
