"""Calls between processes: ``tercet.remote``, and ``serve``, ``at`` and ``served`` of a client.

``core.remote`` has the protocol, and defines *endpoint*, *link* and *circuit*.

- ``method``, ``signature`` and ``failure``: the decorator, and how values and exceptions cross.
- ``directory``, ``registration`` and ``leases``: the served keys. These run on the client's Trio loop.
- ``attachment`` and ``link_connector``: the link to a member, which that loop opens and checks.
- ``driver``, with ``calls`` and ``hosting``: one endpoint, on the loop of the application. ``loop``
  lists the operations that differ between two loops. ``trio_loop`` and ``bridges.asyncio_loop`` supply them.
- ``target`` and ``interface``: what the methods of a client return.
"""
