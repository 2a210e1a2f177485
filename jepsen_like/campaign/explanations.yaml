# Explanations of violations (`sim.common.violation.Violation`). They assume no knowledge of the checkers.

# A headline, and the guarantee that was checked. `etcd` also stands for the other models of linearizability.
# The name of the property follows the headline. Feature workloads have `Workload.checks` and `Workload.explanation`.
checkers:
  etcd:
    - Linearizability violated
    - Every operation must appear to take effect atomically between its invocation and its response. No such order exists for these operations.
  v2:
    - Linearizability violated in the v2 API
    - Every response carries the index of a change. In index order, these responses cannot all be correct.
  user:
    - Workload invariant violated
    - The workload file defines what must hold under any fault.
  watch:
    - Watch guarantee violated
    - A watch must deliver every change in its range exactly once, complete and in order.
  lease:
    - Lease expired too early or too late
    - Keys attached to a lease must exist while the client renews it, and must be deleted soon after it stops.
  invariants:
    - Raft invariant violated
    - Raft's invariants must hold at every step, under any fault. A violation can lose data, even if no client has observed it yet.
  durability:
    - Durability violated
    - A member must persist its vote and its log entries before it reports them to others, or a power cut can undo them. Clients may not have observed the violation yet.
  hashes:
    - Hash mismatch between members
    - At the same revision, all members must have the same hash of their keys.
  errors:
    - Request wrongly rejected or accepted
    - An error such as "compacted" or "future revision" must match the state of the store, and so must a success.
  driver:
    - Driver rule violated
    - The code around the Raft core must follow the rules in docs/architecture.md at every step. Clients may not have observed the violation yet.
  corruption:
    - Corruption went undetected
    - The simulator damaged a member's disk or memory on purpose. The member must stop, or raise the CORRUPT alarm.
  runbook:
    - Runbook promise broken
    - After the clients had finished, an operator followed a procedure of the documentation. It must have the documented result.
  isolation:
    - Code escaped from the simulator
    - Simulated code must use the simulated clock, network and disk, or its runs cannot be reproduced.
  crash:
    - Unexpected crash
    - Members must tolerate every fault in this run, but a process exited with an error.
  divergence:
    - Replicas diverged
    - Members that have applied the same log entries must hold the same data, in memory and on disk.
  liveness:
    - Liveness violated
    - A member must not leave work undone.
  determinism:
    - Determinism violated
    - A run depends only on its plan, so two runs of the same plan must be identical.
  harness:
    - Test harness error
    - This is a failure of the test, not of the store.

# A definition that is added to the checker's explanation, or a headline and a guarantee that replace it.
properties:
  bookmarkable: A progress notification comes after every event up to its revision, so a client can resume from it.
  monotonic progress: A progress notification never moves backward, so a client can resume from it.
  resumable: A watch that starts at an older revision delivers every event from that revision on.
  reliable: No event between the first and the last delivered one is missing.
  reliable start: A deletion at the start revision is delivered, even if that revision has been compacted.
  atomic: All events of one revision are delivered together.
  unique: No event is delivered twice.
  ordered: Revisions never decrease.
  election safety: At most one member is the leader of a term.
  leader append-only: A leader never overwrites or deletes entries of its log.
  log matching: Two logs that share an entry's index and term are equal up to that entry.
  leader completeness: A leader has every entry that was committed in an earlier term.
  state machine safety: All members apply the same entry at each index.
  read linearizability: The index that ReadIndex confirms includes every entry that was committed before the read began.
  confirmed leadership: A linearizable read or a lease renewal needs a ReadIndex round that began after the request.
  fencing: A command that depends on a lock is applied while the lock is held, or not at all.
  first election: A new cluster must elect a leader.
  availability: After all faults have healed, every member must serve requests again within 30 s.
  client completion: After all faults have healed, every client must finish its last operations.
  operator completion: After all faults have healed, an operation such as a change of membership must finish.
  backend commit: An idle member must commit what it has applied to its backend.
  followers catch up: After the last request, every member must apply the leader's whole log.
  no work remains: After the last request, every counter, queue and lock must become zero, empty or free.
  bounded wait: Whatever waits for a deadline, such as a read or a proposal, must end or be retried by then, even during a fault.
  no lost wake-up: A task must not sleep while it has work.
  background tasks run: The background tasks of a member must run as long as it does.
  exact counters: A counter of pending work must equal what the running tasks and requests hold. Otherwise something has leaked.
  justified rejection:
    - Request rejected without cause
    - A member may reject a valid request only with an error that a fault explains, such as a missing leader.
  memory equals disk:
    - A member differs from its own disk
    - A restart must recover exactly the state that the member has made durable.
  snapshot equals log:
    - A snapshot differs from the log
    - A member that has installed a snapshot must equal one that has applied the log, including its tokens and watchers.
  evaluation equals application:
    - Pending writes differ from the applied ones
    - The state on which a leader runs commands must equal the state that applying its entries produces.
  result after apply:
    - A result left before its writes were applied
    - A leader may respond to a call only after all writes that the call has read or made are applied.
  definite rejection:
    - A rejected call took effect
    - A call that raised Rejected must never take effect, whichever of its attempts were lost.
  reject only unsent proposals:
    - A member rejected a proposal that may still take effect
    - A definite error is correct only while no log can have the proposal. Otherwise its outcome is unknown.
  retry gets its stored outcome:
    - A retry would get another outcome than its first attempt
    - A retried command must get the outcome that its own session has stored.
  TTL counts from the request:
    - A client relied on a lease for too long
    - The server may start a TTL as soon as the request arrives, so the client must count it from before the request.
  load only delays renewals:
    - Load ended a keep-alive stream
    - Members queue their calls to the leader, so other calls may delay a renewal but must not fail it.
  compaction cancels only slow watchers:
    - A compaction canceled a watcher too early
    - A member keeps compacted events until its existing watchers have had time to receive them.
  mutual exclusion:
    - Mutual exclusion violated
    - A lock or an election may have only one holder at a time, and a semaphore no more than its size.
  exactly-once:
    - Exactly-once execution violated
    - The client retries a state machine command within a session, so the cluster must apply it only once.
  committed read:
    - Dirty read
    - A query may see only the writes of committed entries, never the pending writes of a leader.
  fresh read:
    - Stale read
    - Once one member has acknowledged a revision, a linearizable read on any member must return that revision or a later one.
  recovery of goodput:
    - The load did not recover
    - Operations arrive at a fixed rate. Soon after all faults have healed, each one must succeed in time again, without a pause in the load.
  constant cost:
    - A backlog raised the cost of operations
    - The requests per operation must not grow with the backlog. Otherwise a busy cluster can stay overloaded after a fault has healed.
  progress during a fault:
    - Slowness stopped the cluster
    - While a quorum can communicate, every request must complete within a bound that follows from the lasting fault.
  bounded buffers:
    - Unbounded memory
    - A member that falls behind must stop accepting entries, so that its log and its send queues stay within their limits.
  true health:
    - The reported health was false
    - A cluster that is reported to tolerate N failures must accept writes after the loss of any N voters, and one that is reported as unavailable must accept none.
  no quorum defragments:
    - A quorum defragmented at once
    - A copy competes with the WAL for the disk, so members must defragment one after another.
  bounded step:
    - Endless computation
    - A member, a state machine or a workload has computed for many seconds without waiting. The end of the stack shows where.
  progress:
    - Liveness violated
    - After all faults have healed, every program and workload must make progress.
