"""A test fails if a member in its own process listens on one of etcd's default ports.

The README's tests start a cluster on those ports in another worker, and a developer may run one too. Without
this check, such a test fails only when the two overlap.
"""

from __future__ import annotations

from typing import Any

import pytest

from tercet.net.real.world import RealListener, RealNetwork

DEFAULT_PORTS = (2379, 2380)
#: The flags of ``tercet.member`` that let the kernel choose the ports.
ANY_PORTS = {"listen_peer_urls": "http://127.0.0.1:0", "listen_client_urls": "http://127.0.0.1:0"}


class DefaultPortCheck:
    """The plugin that checks the port of each real listener. Simulated hosts have their own ports."""

    def pytest_configure(self, config: pytest.Config) -> None:
        listen = RealNetwork.listen

        async def checked_listen(network: RealNetwork, host: str, port: int, **options: Any) -> RealListener:
            if port in DEFAULT_PORTS:
                raise AssertionError(
                    f"the test listens on etcd's default port {port}: use ANY_PORTS or free_ports"
                )
            return await listen(network, host, port, **options)

        patch = pytest.MonkeyPatch()
        patch.setattr(RealNetwork, "listen", checked_listen)
        config.add_cleanup(patch.undo)
