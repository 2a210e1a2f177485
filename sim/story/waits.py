"""Choose the warnings of members that explain why a node does not serve.

Most warnings follow from any partition or crash, which the story of a test already shows. These do not: they
name a setting, a peer or a resource for which the member waits.
"""

from __future__ import annotations

from typing import Final

#: The modules of ``net`` that warn while a member cannot finish its start.
_OF_STARTS: Final = (
    "membership.bootstrap",
    "membership.discovery_base",
    "membership.discovery_srv",
    "membership.lifecycle.inquiries",
    "membership.publish",
    "membership.settings_check",
    "peers.server",
    "startup.url_compare",
)
#: Those that warn while a member, which may have started, cannot serve some or all requests.
_OF_OBSTACLES: Final = (
    "embed.directory_lock",
    "membership.lifecycle.repair",
    "replica.incarnation_guard",
    "server.machines.job_monitor",
    "storage.alarm_monitor",
    "storage.descriptor_wait",
)


def explains_wait(module: str, *, has_served_since: bool) -> bool:
    """Return whether a warning of a module explains a wait.

    Args:
        has_served_since: The member has been ready at some time after the warning.
    """
    name = module.removeprefix("tercet.net.")
    return name in _OF_OBSTACLES or (name in _OF_STARTS and not has_served_since)
