"""Trio drivers around the core: the member, the client and the command-line programs.

Drivers reach the host only through ``world``, so that the simulator runs them unmodified. Decisions about
replicated state belong in ``core``. Code that exists only for tests belongs in ``sim`` or ``tests``.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    cli  embed  process
    member  proxies  discovery  failpoints
    lifecycle
    server  startup
    client  auth  parts
    flags  real  peers  storage  listeners
    background  config  dial
    node  tls
    statemachine  telemetry  handler_errors  channel  http_client  connection_limits  backoff
    world
    request_memory
    call  response_memory  work_budget
    common
"""
