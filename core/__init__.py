"""The pure core: state transitions with no clock, randomness or I/O.

Everything that decides replicated state belongs here, and so do the wire and file formats. Code that waits,
logs or touches the host belongs in ``net``.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    etcd  remote
    backend_schema
    machine
    start
    state_hash  repair  revision_raise  stored_identity
    auth  apply_version  lifecycle  alarms  machine_rows  versions  v2  force_new_cluster
    lease  members  incarnation_rule
    command
    mvcc
    wire  wal  trace
    raft  rpc_errors  data_format  data_paths
    assignment  errors  group  incarnation  row_key  suggest
"""

# Code that can run in a simulation uses ``World.build`` instead.
try:
    from ._version import __version__ as __version__
except ModuleNotFoundError:  # a source tree that was never installed
    __version__ = "0+unknown"
