"""Warn, in the log and in the member's report, before a certificate of the member's own chain expires.

Open connections outlive their certificates, so the cluster would otherwise look healthy until its next
network fault. The warning fails no probe: certificates that were issued together expire on all members.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from ..config.member_config import MemberConfig
from ..world import World

POLL_SECONDS: Final = 5.0
_LOG_INTERVAL_SECONDS: Final = 86400.0


class CertificateCheck:
    """Polls the certificate files and the wall clock, because either can change at any time."""

    def __init__(self, world: World, config: MemberConfig) -> None:
        self._world = world
        self._name = config.name
        # Automatic certificates are not verified, so they keep working after their expiry.
        self._ports = [tls for tls in (config.client_tls, config.peer_tls) if not tls.empty and not tls.auto]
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
        from ..tls.expiry import first_expiring  # lazy: slow to import

        world = self._world
        now = world.clock.wall()
        expiring = await world.disk.offload(partial(first_expiring, world, self._ports, now))
        if expiring is None:
            self.warning = ""
            return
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
        warning = f"has a {subject} that {verb} on {expiring.expiry:%Y-%m-%d at %H:%M} UTC"
        if warning != self.warning or now - self._logged_at >= _LOG_INTERVAL_SECONDS:
            world.probe.log("warn", f"this member {warning}", path=expiring.path, hint=hint)
            self._logged_at = now
        self.warning = warning
