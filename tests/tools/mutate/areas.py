"""The code in which a wrong statement loses data, gives a wrong result or grants access, and its tests."""

from __future__ import annotations

from typing import Final, NamedTuple


class Area(NamedTuple):
    """Each field has glob patterns of files or directories, separated by spaces."""

    code: str
    tests: str


AREAS: Final = {
    "store": Area(
        "core/raft core/wal core/mvcc core/lease net/storage net/background/lease_expiry.py"
        " net/background/compactor.py",
        "tests/core/raft tests/core/wal tests/core/mvcc tests/core/lease tests/core/test_*.py"
        " tests/net/storage tests/net/background tests/net/server/services tests/net/replica"
        " tests/net/startup tests/net/sweeps",
    ),
    "client": Area(
        "net/client/rpc/connector.py net/client/rpc/cluster_connector.py net/client/rpc/endpoints.py"
        " net/client/rpc/client.py net/client/rpc/commands.py net/client/rpc/retry.py"
        " net/client/keys/retry_queue.py net/client/rpc/lease.py net/client/rpc/watch.py"
        " net/client/holding net/client/keys/watch.py net/client/keys/observe.py net/client/recipes/*.py"
        " net/client/recipes/spread",
        "tests/net/client tests/net/sweeps",
    ),
    "access": Area(
        "core/auth core/lease/workers.py core/machine_rows.py net/server/auth net/server/http/connection.py"
        " net/server/http/handlers.py net/server/console/handler.py net/server/console/*_state.py",
        "tests/core/auth tests/core/lease tests/core/test_machine*.py tests/core/test_recorded_logs.py"
        " tests/net/server/auth tests/net/server/test_console_simulated.py tests/net/server/test_http.py"
        " tests/net/server/test_http_simulated.py tests/net/server/test_log_level.py"
        " tests/net/server/test_http_admission.py tests/net/config/test_access.py"
        " tests/net/statemachine/calls/test_error_permissions.py",
    ),
    "tls": Area(
        "net/tls net/config/access.py net/config/peers.py net/config/resolve.py net/real/own_user.py"
        " net/connections/listeners.py net/connections/dial.py net/common/address.py"
        " net/common/secret_variables.py net/background/certificate_check.py net/cli/ctl/context.py"
        " net/cli/ctl/passwords.py net/cli/ctl/tls.py net/cli/password_prompt.py",
        "tests/net/tls tests/net/config/test_access.py tests/net/config/test_command_line.py"
        " tests/net/background/test_certificate_check.py tests/net/server/auth"
        " tests/net/peers/test_reverse_authentication.py tests/net/client/test_connect.py"
        " tests/net/real/test_own_user.py tests/net/connections tests/net/config/test_urls.py"
        " tests/net/config/test_compaction_by_size.py tests/net/cli/test_password_prompt.py"
        " tests/net/cli/ctl/test_passwords.py tests/net/cli/ctl/test_secret_settings.py"
        " tests/net/cli/ctl/test_command_line.py",
    ),
    "fencing": Area(
        "net/client/holding/fencing.py net/client/holding/conflict.py net/client/keys/t*.py"
        " net/client/holding/handle.py net/client/holding/loss.py net/client/recipes/mutex.py",
        "tests/net/client/holding tests/net/client/keys tests/net/client/machines/test_*options.py"
        " tests/net/client/test_public_client.py tests/net/client/cluster/test_operations.py"
        " tests/net/client/test_usage_errors.py"
        " tests/net/client/recipes/test_*.py tests/net/sweeps/test_recipe_sweeps.py",
    ),
    "jobs": Area(
        "net/statemachine/jobs net/statemachine/evaluator/job_runner.py net/client/recipes/work",
        "tests/net/statemachine/jobs tests/net/client/recipes/work tests/net/server/test_job_inspection.py"
        " tests/net/server/auth/test_worker_leases.py tests/net/client/recipes/test_task_log.py"
        " tests/net/client/holding/test_fence_table.py",
    ),
    "repair": Area(
        "core/repair.py net/membership/lifecycle/repair.py net/membership/lifecycle/running.py"
        " net/storage/scrub.py",
        "tests/core/test_repair.py tests/net/membership/lifecycle tests/net/storage/test_scrub.py"
        " tests/net/embed/test_damage.py",
    ),
    "start": Area(
        "core/start.py core/data_paths.py core/revision_raise.py net/config/data_directory.py"
        " net/config/side_files.py net/membership/starting.py net/membership/lifecycle/start.py"
        " net/startup/migrate.py net/startup/recovery.py net/startup/vote_promise.py core/stored_identity.py"
        " net/membership/bootstrap.py net/membership/force_flag.py net/membership/survivors.py",
        "tests/core/test_start.py tests/core/test_revision_raise.py tests/net/config/test_directory_format.py"
        " tests/net/config/test_side_files.py tests/net/startup tests/net/membership tests/net/test_member.py"
        " tests/net/storage/test_data_format.py tests/net/storage/test_durable_names.py"
        " tests/net/config/test_data_directory.py",
    ),
    "files": Area(
        "core/etcd/bbolt core/etcd/schema.py core/etcd/snapshot*.py net/client/cluster/snapshot_*.py"
        " net/cli/ctl/snapshot_source.py net/cli/ctl/commands/snapshot_*.py net/cli/ctl/commands/recover.py"
        " net/common/user_files.py sim/common/output_files.py",
        "tests/core/etcd tests/net/client/cluster/test_snapshot_*.py tests/net/cli/ctl/test_snapshot_*.py"
        " tests/net/cli/ctl/test_data_dir.py tests/net/common/test_user_files.py"
        " tests/net/membership/test_recovery_*.py tests/reports/test_output_files.py",
    ),
    "mirrors": Area(
        "net/client/mirror net/client/keys/local_copy.py net/server/services/machine_table_keys.py",
        "tests/net/client/mirror tests/net/client/keys/test_observe.py"
        " tests/net/client/recipes/spread/test_*table*.py"
        " tests/net/server/services/test_machine_table_keys.py",
    ),
    "evolution": Area(
        "net/statemachine/calls/attributes.py net/statemachine/calls/*_types.py"
        " net/values/names.py net/statemachine/calls/repeats.py"
        " net/values/call_types.py net/values/round_trip.py"
        " net/values/*_attributes.py net/server/machines/joins.py"
        " net/server/machines/rollout.py net/statemachine/evolution net/statemachine/calls/idempotency.py"
        " net/statemachine/calls/transaction.py net/statemachine/evaluator/call_runner.py",
        "tests/net/statemachine/test_*.py tests/net/statemachine/[!j]*/test_*.py tests/net/server/machines"
        " tests/net/values",
    ),
    "services": Area(
        "net/member.py net/embed/embedded.py net/embed/in_process.py net/embed/directory_lock.py"
        " net/server/services/__init__.py net/server/services/cluster.py"
        " net/server/services/state_machines.py net/server/services/machine_events.py"
        " net/server/machines/leader.py net/server/machines/router.py net/membership/auto_promote.py"
        " net/startup/predecessors.py"
        " net/startup/restore.py net/startup/revision_raise.py net/config/secret.py net/client/connect.py"
        " net/client/machines/calls.py net/client/machines/subscription.py"
        " net/client/recipes/named_subscription.py",
        "tests/net/test_member*.py tests/net/test_maintenance.py tests/net/embed tests/net/tls/test_secret.py"
        " tests/net/config/test_access.py tests/net/config/test_compaction_by_size.py"
        " tests/net/server/services/test_cluster.py tests/net/server/services/test_members.py"
        " tests/net/server/auth/test_access_*.py tests/net/server/auth/test_worker_leases.py"
        " tests/net/membership/test_promotion_guards.py tests/net/membership/test_exclusion.py"
        " tests/net/membership/test_membership.py tests/net/membership/lifecycle/test_peers.py"
        " tests/net/membership/lifecycle/test_re[qv]*.py tests/net/client/test_connect.py"
        " tests/net/client/machines"
        " tests/net/statemachine/*/test_*call*.py tests/net/statemachine/calls/test_key_*.py"
        " tests/net/statemachine/calls/test_error_permissions.py"
        " tests/net/statemachine/calls/test_invalid_requests.py"
        " tests/net/statemachine/admin/test_lifecycle.py"
        " tests/net/statemachine/deployment tests/net/membership/lifecycle/test_moves.py",
    ),
}
