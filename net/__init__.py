"""Trio drivers around the core: the member, the client and the command-line programs.

Drivers reach the host only through ``world``, so that the simulator runs them unmodified. Decisions about
replicated state belong in ``core``. Code that exists only for tests belongs in ``sim`` or ``tests``.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    cli  embed
    member  proxies
    membership
    server  startup
    client
    background  peers  real  storage
    replica
    connections
    config
    tls
    statemachine  telemetry
    values
    world
    common
"""
