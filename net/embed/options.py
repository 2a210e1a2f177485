"""The keyword arguments of ``tercet.member``, for type checkers and editors."""

from collections.abc import Sequence
from pathlib import PurePath
from typing import Literal, TypedDict

_Path = str | PurePath | None


class MemberOptions(TypedDict, total=False):
    """The flags that applications use; see ``tercet --help-flags``. A duration is a text such as "5s"."""

    trusted_network: bool
    data_dir: _Path
    wal_dir: _Path
    snapshot_count: int
    heartbeat_interval: int
    election_timeout: int
    listen_peer_urls: Sequence[str]
    listen_client_urls: Sequence[str]
    quota_backend_bytes: int
    max_txn_ops: int
    max_request_bytes: int
    initial_advertise_peer_urls: Sequence[str]
    initial_cluster: Sequence[str]
    initial_cluster_state: Literal["new", "existing"]
    initial_cluster_token: str
    advertise_client_urls: Sequence[str]
    discovery_srv: str
    auto_compaction_retention: str
    auto_compaction_mode: str
    client_crl_file: _Path
    peer_crl_file: _Path
    tls_min_version: str
    cors: Sequence[str]
    host_whitelist: Sequence[str]
    auth_token: str
    auth_token_ttl: int
    listen_metrics_urls: Sequence[str]
    log_outputs: Sequence[str]
    log_level: str
    log_format: str
    enable_log_rotation: bool
    log_rotation_config_json: str
    enable_distributed_tracing: bool
    corrupt_check_time: str
    snapshot_catchup_entries: int
    max_learners: int
    auto_promote: bool
    distributed_tracing_address: str
    distributed_tracing_sampling_rate: int
    force_new_cluster: bool
    unsafe_no_fsync: bool
    reject_cross_origin: bool
    enable_ui: bool
    machine_call_timeout: str
    audit_log: _Path
    trace: _Path
    max_apply_version: int
    value_cache_bytes: int
    auto_defrag: bool
