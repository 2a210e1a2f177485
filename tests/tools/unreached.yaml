# Why the default campaign does not reach some branches of Raft, storage, recovery, snapshots and state
# machines, by file and function. `python -m tests.tools coverage` shows each reason next to the missed branches.
# Prefer a new fault or workload to a new row.
core/backend_schema.py:
  load_members: Only the cluster command and the advice after a failed start call it.
core/group.py:
  Group.__getitem__: Callers index only rows that exist.
  Group.__delitem__: MutableMapping requires it, but members use discard.
core/machine.py:
  Machine.begin: No member proposes a malformed command, and Raft delivers entries in order.
  Machine._authorize_and_execute: No member proposes a malformed command, and Raft delivers entries in order.
  is_known_command: No member proposes a malformed command, and Raft delivers entries in order.
  command_of: No member proposes a malformed command, and Raft delivers entries in order.
  Machine._execute: All members have one apply version.
  Machine._apply_evaluation: A write must finish its evaluation in one step and still change more than a page of keys.
  Machine.take_changes: Only the conversion of an etcd database calls it.
core/machine_rows.py:
  decode_writes: Only an imported row with a long key or group is invalid, which few runs draw.
  MachineRows.rows: Members use the backend for this, not the in-memory form.
core/mvcc/chunk_map.py:
  ChunkMap.drop: Every stored record is in a chunk.
core/mvcc/chunks.py:
  data_in: No fault changes the bytes of a value, because simulated rows have no checksum.
  _search: A position must also match across two fields of the table, which is rare.
  stored_chunks: Rows are lost only on copies of a disk, which are read but do not serve or commit.
core/mvcc/responses.py:
  _Encoder._op_response: Validation rejects an operation without a request before it is proposed.
core/mvcc/hashing.py:
  hash_in_pages: No workload requests the hash of a negative revision.
core/mvcc/pagination.py:
  _Value.__eq__: Sorting compares a value only with other values.
core/mvcc/store.py:
  Store.latest: It must run between two steps of one large revision, which is rare.
  Store.records: It must run between two steps of one large revision, which is rare.
core/mvcc/validate.py:
  check_range: No workload sends an unknown sort order or target.
core/mvcc/value_cache.py:
  ValueCache.mark_persisted: A record must be cached or evicted before its commit completes, which is rare.
core/mvcc/watch_index.py:
  WatchIndex.remove: Members remove only watchers that they have added.
core/mvcc/write_txn.py:
  WriteTxn.put: Only a deletion of all later keys may precede a put of the same key, and it would disturb the other workloads.
core/raft/election.py:
  learn_commit_from_vote: A candidate must learn of a committed membership change from a vote, which is rare.
core/raft/initial_state.py:
  restart: Recovery has already matched the log with the backend.
  _log: Recovery has already matched the log with the backend.
  _with_changes: A member's backend stores the configuration at its applied index.
core/raft/log.py:
  log_of: Recovery has already checked the order of the entries, and members never compare logs.
  Log.__eq__: Recovery has already checked the order of the entries, and members never compare logs.
  Log.digest: Only traces use it, and a campaign records one only for a failing run.
core/raft/membership.py:
  _apply_changes: It rejects invalid arguments, which members never pass.
  enter_joint: A probe must change the configuration of a member that has none yet, which is rare.
core/raft/quorum.py:
  configuration_of: It rejects invalid arguments, which members never pass.
core/raft/state.py:
  Config.__post_init__: It rejects invalid arguments, which members never pass.
core/wal/reader.py:
  Recovery._merge: Every record of a member has a hard state.
  Recovery._check_indexes: No fault forges a record with a valid checksum.
  read_record: No fault forges a record with a valid checksum.
  recover: Members feed one segment at a time.
core/wal/record.py:
  _choose_mask: No value has a sector of zeros and also a sector of ones.
net/replica/apply.py:
  Applier.clear_queue: A snapshot must arrive between two steps of one large entry, which is rare.
  Applier.apply_chunk: A member always has an observer.
  Applier._charge_puts: A member always has an observer.
net/replica/cooperative.py:
  restarting: A snapshot must be installed between two steps of one long read, which is rare.
net/replica/inbox.py:
  Inbox.deliver: The inbox is larger than what can be in flight to one member.
net/replica/loop.py:
  RaftLoop.run: The simulator records every step.
  RaftLoop._step: The simulator records every step.
  RaftLoop._loop: Only the failpoints of real members return a delay. The simulator stalls the host instead.
  RaftLoop._stall: Only the failpoints of real members return a delay. The simulator stalls the host instead.
  RaftLoop._campaign_if_sole_voter: A sole voter always wins within two election timeouts.
net/replica/replica.py:
  Replica.match_index: The leader or the learner must change during a promotion, which is rare.
net/replica/requests.py:
  Requests.propose: All members have one apply version.
  Requests._register: No membership change has a grpc-timeout.
  Requests.read_index: A member stops serving before its node stops.
  Requests.confirm_leadership: A member stops serving before its node stops.
  Requests._rejection: A request above --max-request-bytes costs too much CPU time on the simulated network.
  Requests.propose_change: A membership change must reach a member that is busy or far behind, which is rare.
  Requests.propose_internal: A background task must propose while its member shuts down, which is rare.
net/replica/peer_calls.py:
  PeerCalls.serve: All members run one build, so they know the same calls.
net/replica/persist.py:
  Persister.enqueue: Every record of a member has a hard state.
  SnapshotInstaller.run: A WAL write must still be pending when an installation begins, which few runs draw.
net/replica/proposal_queue.py:
  proposer_of: No member proposes a malformed command.
net/peers/snapshot_receive.py:
  SnapshotReceiver._receive: No peer violates the protocol.
  SnapshotReceiver.take: Raft installs or discards only the snapshot that was delivered.
  SnapshotReceiver.forget: Raft installs or discards only the snapshot that was delivered.
  SnapshotReceiver._start_or_resume: No offer is misaddressed, and two connections of one transfer rarely overlap.
  SnapshotReceiver._stage: No offer is misaddressed, and two connections of one transfer rarely overlap.
  SnapshotReceiver._finish: Another leader's snapshot must arrive just before a commit, which is rare.
  SnapshotReceiver._add_chunk: A chunk must be repeated within a transfer, which few runs draw.
  SnapshotReceiver._keep_alive: A connection must stay open after its transfer, which few runs draw.
  SnapshotReceiver._check_offer: The result of a transfer must be lost, or an offer must meet an installation, which few runs draw.
  SnapshotReceiver._write: Another leader's snapshot must arrive just before a commit, which is rare.
net/peers/snapshot_send.py:
  SnapshotSender.send: A leader needs a snapshot only after it has started and committed.
  SnapshotSender._send: A leader needs a snapshot only after it has started and committed.
  _Transfer._receive_acks: A receiver's disk must stall for seconds within a transfer, which few runs draw.
  _Transfer._resume: No peer violates the protocol.
  _Transfer._receive_frame: No peer violates the protocol.
net/server/machines/leader.py:
  Leader._reject_waiting: A leader that cannot evaluate usually steps down before a queued request expires.
  Leader._count_results: An entry of a long request must fail while its next calls are being evaluated, which is rare.
  Leader._admit: A request must expire or lose an earlier entry while it is queued on a member that still leads, which is rare.
  Leader._evaluate: A call must be the first write to exceed the quota, which few runs draw.
  Leader._retire_evaluator: A schema must change while a partly evaluated request waits, which is rare.
  Leader._check_locks: The leader must apply slowly right after a lock was created, which few runs draw.
net/server/machines/queries.py:
  Queries._requeue_with_memory: A client must give up while its result waits for memory, which is rare.
net/server/machines/router.py:
  Router._take_batch: A request must expire in a follower's queue, which is rare.
  Router._serve: No follower forwards an empty batch.
  _rpc_error: A leader always sends a response or an error.
net/server/services/state_machines.py:
  MachineService._build_request: A request above --max-request-bytes costs too much CPU time on the simulated network.
net/startup/recovery.py:
  _defragment: No backend has a free megabyte.
  _check_log_may_be_empty: The segments after a missing one must have only hard states, which is rare.
net/statemachine/deployment/activation.py:
  Activation._read_moved_field: No table that becomes a dict is larger than --max-request-bytes.
net/statemachine/base.py:
  _check_name_and_version: The classes of the workloads are valid.
  StateMachine._standalone: Only unit tests create an instance outside a cluster.
  has_used_time: Only tercet.History creates such an instance.
  _declare_field: The classes of the workloads are valid.
  _empty_container: The classes of the workloads are valid.
  StateMachine.__delattr__: These mistakes are two of many that machines draws.
net/values/codec.py:
  Codec.check: No workload uses Pydantic, which is optional.
  StoredModels.__contains__: No workload uses Pydantic, which is optional.
  _is_valid_without_exemptions: No workload uses Pydantic, which is optional.
  _keys_of_models_in: No workload uses Pydantic, which is optional.
  _equality_key: No workload uses Pydantic, which is optional.
  check_models: No workload uses Pydantic, which is optional.
net/statemachine/evolution/compatibility.py:
  _field_problem: No table outgrows a dict.
  _oversized_dict_problem: No table outgrows a dict.
  _skipped_version_problem: Every release that skips a version has an upgrade.
  merged_events: Only the model test of releases has classes that cannot read their events.
  _merge_event: Only the model test of releases has classes that cannot read their events.
  _check_omitted_event: No release of a workload omits a class of event.
  _is_event_being_converted: No release of a workload omits a class of event.
  _check_omitted_command: The only command that a release of a workload omits has no parameters.
  _has_convertible_class: The only command that a release of a workload omits has no parameters.
  merged_commands: Only the model test of releases has classes that cannot read their timers.
  _merge_command: Only the model test of releases has classes that cannot read their timers.
  _merge_parameters: No release of a workload renames, moves, adds or removes a parameter.
  _hide_removed_parameter: No release of a workload renames, moves, adds or removes a parameter.
  _check_required_parameters: No release of a workload renames, moves, adds or removes a parameter.
  _check_position: No release of a workload renames, moves, adds or removes a parameter.
net/statemachine/evolution/conversion.py:
  _typed_children: No release has a TypedDict next to hidden attributes.
  _normalize_dict_record: This mistake of a conversion is one of many that machine-lifecycle draws.
  _reject_unconverted_rename: This mistake of a conversion is one of many that machine-lifecycle draws.
  _copy_hidden_attributes: A release must write a new value that lacks a hidden field with a default, which is rare.
net/statemachine/calls/crash_guard.py:
  CrashGuard.start_job: A leader must be paused during a call and then deposed, which few runs draw.
  CrashGuard.on_deposed: A leader must be paused during a call and then deposed, which few runs draw.
  CrashGuard._set_stops: A call that was given up gets another attempt only after a minute.
  CrashGuard._load: Disk faults do not affect simulated call records.
  CrashGuard._set_running: Disk faults do not affect simulated call records.
net/statemachine/errors.py:
  typed_error_of: Simulated clients share a process with the members, so they have every error class.
net/statemachine/evaluator/quota.py:
  _net_growth: A command must clear a table while the database is full, which is rare.
net/statemachine/evaluator/timer_runner.py:
  TimerRunner._finish_timer: A timer must lack a thread, or end one member twice, which few runs draw.
net/statemachine/calls/idempotency.py:
  IdempotencyKeys._drop_outcome: It needs small ROW_BYTES_MAX and OUTCOME_BYTES_MAX and several large outcomes, which is rare.
  IdempotencyKeys._make_room_for_outcome: It needs a small OUTCOME_BYTES_MAX and several outcomes, which few runs draw.
  IdempotencyKeys.record: It needs a small OUTCOME_BYTES_MAX and several outcomes, which few runs draw.
  IdempotencyKeys.expire: Only a lowered quota or an import leaves a user with more outcomes than its limit.
  IdempotencyKeys._drop_old_outcomes: It needs a small OUTCOME_BYTES_MAX and several outcomes, which few runs draw.
  IdempotencyKeys.drop_oldest_outcome: No workload stores a mebibyte of outcomes.
net/statemachine/calls/outcome_space.py:
  drop_shared_excess: No workload stores a mebibyte of outcomes.
net/statemachine/admin/inspection.py:
  summarize: Only the offline commands for snapshot files and data directories call it.
net/statemachine/jobs/dispatch.py:
  _apply_options: No workload changes the options of a job table.
net/statemachine/jobs/workers.py:
  _remember_failures: The workload has fewer than 100 nodes.
net/statemachine/jobs/stored.py:
  _Layout.__init__: Only a job table that an earlier build has stored lacks some parts.
net/statemachine/jobs/transfer.py:
  why_unreadable: The workers of the workload have the active class. test_progress.py draws other ones.
net/statemachine/admin/lifecycle.py:
  _check_rows_fit_quota: The database must fill up between two requests of an import, which is rare.
  Lifecycle._check_can_replace: The workload finishes a renaming before it deletes the old name.
net/statemachine/admin/operations.py:
  operation_log_lines: No entry ends and starts an operation on one name.
net/statemachine/admin/preview.py:
  _Reader._show_extension: No workload inspects a msgpack extension type, such as a timestamp.
net/statemachine/deployment/rewrite.py:
  RewriteBatch._convert_timer: No release removes the command of a timer whose conversion is still pending.
  RewriteBatch.skip_value.fail_to_convert: A conversion must be interrupted twice, which few runs draw.
net/statemachine/evolution/schema.py:
  _check_conversion_order: No conversion moves a nested record that an earlier version converts.
  Merger._merge_into_union: This incompatible schema is one of many that machine-lifecycle draws.
net/statemachine/calls/sessions.py:
  Sessions.open: Two random 64-bit session IDs never collide.
  Sessions._enforce_limits: It needs a small SESSIONS_MAX and many sessions of one user, which is rare.
net/values/shape.py:
  _ShapeBuilder._check_base_conversions: The classes of the workloads are valid.
  as_plain: No stored value is invalid msgpack.
net/statemachine/calls/subscriptions.py:
  change_subscription: A replaced consumer must acknowledge an event, which few runs draw.
  _why_not_acknowledged: A replaced consumer must acknowledge an event, which few runs draw.
net/statemachine/rows/table.py:
  Table._current_items: Only a unit test outside a cluster gives a table other stored rows during a loop.
net/statemachine/rows/table_keys.py:
  _encoder_for: No workload has an invalid key type.
  _encoder_of_values: No workload has an invalid key type.
net/statemachine/calls/transaction.py:
  Transaction._check_subscribers_can_decode: No workload uses Pydantic, which is optional.
  Transaction._expired_events: Events must reach their limit without any subscription, which few runs draw.
net/storage/committer.py:
  Committer.view: A snapshot follows a commit, so it has a meta row.
  Committer.install: A snapshot follows a commit, so it has a meta row.
  Committer.commit: A commit must fail while a defragmentation waits to commit, which is rare.
  Committer._finish_compaction: A defragmentation must overlap a large or blocked compaction, which is rare.
  Committer._tail_base_index: The newest commit always ends the search.
  gc_paused: The simulator has already disabled the garbage collector.
  Committer._commit_while: A defragmentation must overlap a large or blocked compaction, which is rare.
net/storage/descriptor_wait.py:
  offload_with_descriptors: Nothing limits the descriptors of a simulated member.
net/storage/record_chunks.py:
  ValueReader.fetch: Every stored record is in a chunk.
  ValueReader._scan: Rows are lost only on copies of a disk, which are read but do not serve or commit.
  ValueReader._read_live: Rows are lost only on copies of a disk, which are read but do not serve or commit.
  ChunkCommit._live_records: Rows are lost only on copies of a disk, which are read but do not serve or commit.
  ChunkCommit._remove: Rows are lost only on copies of a disk, which are read but do not serve or commit.
net/storage/views.py:
  OpenViews.enforce: A simulated view retains no space, and snapshots of a full backend are rare.
  _RevocableView._check_not_revoked: A simulated view retains no space, and snapshots of a full backend are rare.
net/storage/wal.py:
  Storage.open: The segment size is valid.
  create_and_lock: No second process opens a member's directory.
  Storage._begin_write: A member stops before it appends after a failure.
  Storage._finish_append: Every record of a member has a hard state.
