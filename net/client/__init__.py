"""The client. It works with Tercet and with etcd, and never imports the server, which only ``embed`` does.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    connect                       creates a client, and gives it its bridge
    bridges                       run it in a Trio thread, for asyncio and blocking code
    client                        ``Client``: the public methods and their documentation
    cluster  mirror  remote  web  administration; copies of tables; calls between processes; lifespans
    recipes                       locks, queues, ``spread`` and ``work``
    machines                      the commands, queries and events of state machines
    keys                          reads, watches and transactions
    holding                       leases, handles and fences
    rpc                           connections, retries, and etcd's methods on bytes
"""
