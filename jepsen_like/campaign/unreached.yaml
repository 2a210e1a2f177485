# Why the default campaign does not reach some branches of Raft, storage, recovery, snapshots and state
# machines, by file and function. `make campaign-coverage` shows each reason next to the missed branches.
# Prefer a new fault or workload to a new row.
{}
