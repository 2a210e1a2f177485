# What each check looks after, for somebody who has never heard of it: a headline, what was promised, and words that
# a reason may use.
etcd:
  - The clients were told things that contradict each other
  - The store promises that all calls happened one after the other, in an order that fits every answer and the clock. For the calls below there is no such order.
linearizable:
  - The clients were told things that contradict each other
  - The store promises that all calls happened one after the other, in an order that fits every answer and the clock. For the calls below there is no such order.
v2:
  - The clients of API 2 were told things that contradict each other
  - Every answer carries the index of a change. In the order of these indexes, the answers below cannot all be right.
own:
  - The workload found something wrong
  - Its file says what must hold, whatever fails in the cluster.
watch:
  - A watch was told something wrong
  - Who watches a key is promised every change of it, once, complete and in order.
  - "Bookmarkable: a progress notification comes after every event up to its revision and never moves backward, so a client can resume from it."
  - "Resumable: a watch that begins at a past revision is told everything from there on."
  - "Reliable: nothing between the first and the last thing told is missing."
  - "Atomic: what one revision changed is told at once."
  - "Unique: nothing is told twice."
  - "Ordered: revisions never go back."
lease:
  - A lease did not live as long as promised
  - Keys bound to a lease stay while its client renews it, and vanish soon after it stops.
invariants:
  - A rule of Raft was broken inside the cluster
  - The members keep one log by rules that must hold at every step, whatever fails. When one is broken, data can be lost, even if no client has noticed yet.
promises:
  - A member promised what was not on its disk
  - What a member says of its vote and its log must be durable before others hear it, or a power cut makes it untrue. No client need have noticed yet.
hashes:
  - Members say that their data differ
  - At one revision every member must have the same hash over all its keys.
refusals:
  - A call was refused that should have been done, or the other way round
  - Members refuse calls for reasons that others can check, such as a quota, and must stick to them.
features:
  - One of those who use the cluster was told something wrong
  - Each of them knows what it has done, and so what every answer must be.
crash:
  - A program stopped by itself
  - Members stand every fault of this run. One ended with an error instead.
members:
  - The members ended with different data
  - After all faults had stopped, every member must hold the same data, in memory and on its disk.
liveness:
  - The cluster did not recover
  - When all faults have stopped, every member must serve again within half a minute.
determinism:
  - The same run ended in two ways
  - A run depends on its plan alone; carried out twice it must be the same to the last bit.
harness:
  - The test itself failed
  - This says nothing about the store.
