"""Decide whether a process is a member or a v2 proxy.

The data directory takes precedence over the flags: a former member stays a member, and a proxy stays a proxy.
"""

from __future__ import annotations

from tercet.core.errors import Rejected

from ...config.member_config import MemberConfig
from ...world import World


def starts_as_proxy(world: World, config: MemberConfig) -> bool:
    """Return whether the data directory and the flags select proxy mode.

    Raises:
        Rejected: the directory holds both member and proxy data.
    """
    disk = world.disk
    entries = disk.list(config.data_dir) if disk.exists(config.data_dir) else []
    has_proxy_data = "proxy" in entries
    has_member_data = disk.exists(config.paths.member)
    if has_proxy_data and has_member_data:
        raise Rejected(
            f"invalid datadir {config.data_dir}: both member and proxy directories exist; remove one"
        )
    wants_proxy = config.proxy.mode != "off"
    if not has_proxy_data and not has_member_data:
        return wants_proxy
    if wants_proxy != has_proxy_data:
        kind = "proxy" if has_proxy_data else "member"
        text = f"{config.data_dir} belongs to a {kind}: starting as {kind} and ignoring --proxy"
        world.probe.log("warn", text)
    return has_proxy_data
