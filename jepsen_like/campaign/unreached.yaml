# Why the default campaign does not reach some branches of Raft, storage, recovery, snapshots and state
# machines, by file and function. `make campaign-coverage` shows each reason next to the missed branches.
# Prefer a new fault or workload to a new row.
core/group.py:
  Group.__getitem__: Callers index only rows that exist.
  Group.__delitem__: MutableMapping requires it, but members use discard.
core/machine_rows.py:
  decode_writes: Only an imported row with a long key or group is invalid, which few runs draw.
net/server/machines/leader.py:
  Leader.submit: No run queues 64 MiB of requests.
  Leader._samples: No workload reads the metrics.
  Leader._reject_waiting: A leader that cannot evaluate usually steps down before a queued request expires.
  Leader._count_results: An entry of a long request must fail while its next calls are being evaluated, which is rare.
  Leader._admit: A request must expire or lose an earlier entry while it is queued on a member that still leads, which is rare.
  Leader._report: No activation fails, because that would make the members unhealthy for the other workloads.
net/server/machines/queries.py:
  Queries.submit: No run queues 64 MiB of requests.
  Queries._retry: A client must give up while its result waits for memory, which is rare.
  Queries.run: The clients of state machines always read their responses.
  Queries._take: The clients of state machines always read their responses.
net/server/machines/rollout.py:
  Rollout.rejection: No activation fails, because that would make the members unhealthy for the other workloads.
net/server/machines/router.py:
  Router.submit: No run queues 64 MiB of requests.
  Router._take: The clients of state machines always read their responses.
  Router._serve: No follower forwards an empty batch.
  _rpc_error: A leader always sends a response or an error.
net/server/services/machine_events.py:
  _read_events: No workload waits for the events of a state machine while it starts an operation on it.
net/server/services/machine_export.py:
  MachineExportService.export: No run has five concurrent exports.
net/server/services/state_machines.py:
  MachineService._request: A request above --max-request-bytes costs too much CPU time on the simulated network.
net/statemachine/activation.py:
  Activation._check_not_renamed: No activation fails, because that would make the members unhealthy for the other workloads.
  Activation._moved: No activation fails, because that would make the members unhealthy for the other workloads.
  Activation.former_value: No activation fails, because that would make the members unhealthy for the other workloads.
net/statemachine/attempts.py:
  code_identity: All conversions and upgrades of the workloads are plain functions.
  Attempts.decide: A simulated call never stops its member, so no attempt is given up.
  Attempts._store: An abandoned attempt expires only after ten minutes.
net/statemachine/base.py:
  _MachineClass.__setattr__: An assignment succeeds only outside a call, as when the class is defined.
  StateMachine.__init_subclass__: It runs when the class is defined, before a run begins.
  StateMachine.__delattr__: No command deletes an attribute that is not a field.
  StateMachine._standalone: Only unit tests create an instance outside a cluster.
  _declare_fields: It runs when the class is defined, before a run begins.
  _annotations: It runs when the class is defined, before a run begins.
net/statemachine/call_log.py:
  CallLog.log: No entry has enough unexpected failures to reach the limit on log records.
  CallLog.failure_in: The simulator never interrupts a call.
net/statemachine/codec.py:
  Codec.check: No workload uses Pydantic, which is optional.
  check_models: No workload uses Pydantic, which is optional.
  _difference: No workload stores a set whose elements are read back as other values.
  _lost_attribute: No stored class derives an attribute in __post_init__.
  _declared_names: No workload uses Pydantic, which is optional.
  fill_defaults: No workload returns or emits a dataclass that was decoded without one of its defaults.
net/statemachine/conversion.py:
  _complete: No release renames an attribute of a nested record, or adds a required one to an array-like record.
  _pairs: No release has a TypedDict next to hidden attributes.
net/statemachine/errors.py:
  error_of: Simulated clients share a process with the members, so they have every error class.
net/statemachine/evaluator.py:
  Evaluator._activate: No activation fails, because that would make the members unhealthy for the other workloads.
  Evaluator._rewrite: The simulator never interrupts or gives up a batch, and machine-lifecycle has no small quota.
  Evaluator._fire_timers: No timer stops its member, and no release removes the command of a timer.
  Evaluator._run_retry: A simulated call never stops its member, so no attempt is given up.
net/statemachine/idempotency.py:
  IdempotencyKeys.record: It needs a large outcome after small ones, with small OUTCOME_BYTES_MAX and _STEP_KEYS, which is rare.
  IdempotencyKeys._drop_outcome: It needs small ROW_BYTES_MAX and OUTCOME_BYTES_MAX and several large outcomes, which is rare.
net/statemachine/inspection.py:
  summarize: Only the offline commands for snapshot files and data directories call it.
net/statemachine/lifecycle.py:
  Lifecycle._start: machine-lifecycle has no small quota.
  Lifecycle._import: machine-lifecycle has no small quota.
  Lifecycle._check_can_end: The workload finishes a renaming before it deletes the old name.
  Lifecycle._has_data: The only import without replace goes to a name that has data.
  _imported: ResetTime must change the shift between an export and its import, and two different workloads do these.
net/statemachine/operations.py:
  Operation.rejection: The workload does not use a name during its deletion or renaming.
  logged_changes: No user data contains the name of the group of operations, and no entry ends and starts an operation on one name.
net/statemachine/preview.py:
  _Reader.read: No workload stores a msgpack extension type other than a timestamp.
net/statemachine/rewrite.py:
  Rewrite.skip.fail: The simulator never interrupts a call.
  Rewrite._visit: No conversion returns more than --max-request-bytes.
  Rewrite._is_current: The simulator never interrupts a call.
  Rewrite._convert_event: No conversion makes an event larger than 16 KiB.
  Rewrite._convert_timer: No release removes the command of a timer.
net/statemachine/schema.py:
  Schema.problem_with: Every release that skips a version has an upgrade.
  Plan._merge_alternative: No release removes None from a union.
  _check_order: No conversion moves a nested record that an earlier version converts.
net/statemachine/sessions.py:
  Sessions.open: Two random 64-bit session IDs never collide.
net/statemachine/shape.py:
  _Builder._conversions: No converted class has a subclass.
  as_plain: No stored value is invalid msgpack.
  _matches: No release has an array-like record in a union.
  children: No stored value is a scalar where its shape has nested records.
net/statemachine/table.py:
  Table._remaining: Only a unit test outside a cluster gives a table other stored rows during a loop.
net/statemachine/table_keys.py:
  _encoder: It runs when the class is defined, before a run begins.
  _encoder_of_values: It runs when the class is defined, before a run begins.
net/statemachine/transaction.py:
  Transaction.emit: No workload uses Pydantic, which is optional.
