# The rules that a student can disable, in the order of `reports/ablations.py`.
#
# `rule` states the rule, and `without` explains what its switch changes and why that is harmful. The search
# chooses the members' parts in a run, so `without` names no member. `scope` has the fields of
# `sim.model.harm.Scope`. After changing a scope, a switch or the core, run `python -m tests.tools generate rule-runs`.
# `action` completes "With the rule, n1 ..." for the first step in which the rule changes the run.
groups:
  - title: {en: Persistent state, zh: 持久状态}
    rules:
      - name: persistent term
        source: figure 2; thesis 3.8
        rule:
          en: currentTerm survives a restart.
          zh: currentTerm 在重启后保留。
        action:
          en: restarts in the term in which it has voted
          zh: 重启后仍处于它投过票的任期
        without:
          en: A member restarts in the term of its last entry. A term in which it has already voted then looks new, so it votes again, and that term gets two leaders.
          zh: 成员以其最后一个条目的任期重启。它已经投过票的任期看起来是新任期，于是它再次投票，该任期出现两个领导者。
        scope: &restarted_voter
          harm: stale read
          start: []
          prefix: [campaign 1, campaign 3, deliver 1->2 VoteRequest, deliver 2->1 VoteReply, restart 2]
          events: [write N]
      - name: persistent vote
        source: figure 2; thesis 3.8
        rule:
          en: votedFor survives a restart.
          zh: votedFor 在重启后保留。
        action:
          en: still knows its vote after the restart
          zh: 重启后仍记得自己的选票
        without:
          en: A member forgets its vote when it restarts, and votes for a second candidate. That term gets two leaders.
          zh: 成员重启后忘记自己的选票，又投给第二个候选人。该任期出现两个领导者。
        scope: *restarted_voter
      - name: persistent log
        source: figure 2; thesis 3.8
        rule:
          en: The log survives a restart.
          zh: 日志在重启后保留。
        action:
          en: still has its log after the restart
          zh: 重启后仍保有日志
        without:
          en: A member restarts with an empty log. A committed entry is then on a minority, and a candidate can win without it.
          zh: 成员以空日志重启。已提交的条目只剩少数派持有，缺少它的候选人也能当选。
        scope: {harm: lost write, prefix: [write 1], events: [campaign N, restart N]}
      - name: fsync before voting
        source: figure 2
        rule:
          en: A voter writes its term and its vote to disk before it responds.
          zh: 投票者先把任期和选票写入磁盘，再发出响应。
        action:
          en: does not send its vote until its disk has it
          zh: 在选票写入磁盘之前不发出选票
        without:
          en: A member sends its vote and crashes before the write completes. It restarts without the vote, and votes for a second candidate.
          zh: 成员发出选票后，在写入完成之前崩溃。它重启后没有这张选票，又投给第二个候选人。
        scope:
          harm: stale read
          start: []
          prefix: [disk hold 2, campaign 1, campaign 3, deliver 1->2 VoteRequest, deliver 2->1 VoteReply, restart 2]
          events: [write N]
      - name: fsync before acknowledging
        source: figure 2
        rule:
          en: A follower writes entries to disk before it acknowledges them.
          zh: 跟随者先把条目写入磁盘，再确认它们。
        action:
          en: does not acknowledge the entry until its disk has it
          zh: 在条目写入磁盘之前不确认它
        without:
          en: The leader counts a copy that a crash then erases. The committed entry is on a minority, and a candidate can win without it.
          zh: 领导者计入的副本随后因崩溃而消失。已提交的条目只剩少数派持有，缺少它的候选人也能当选。
        scope: {harm: lost write, prefix: [disk hold 2, write 1], events: [campaign N, restart 2]}

  - title: {en: Receiving AppendEntries, zh: 接收 AppendEntries}
    rules:
      - name: AppendEntries term check
        source: "5.1"
        rule:
          en: Reject AppendEntries if its term is less than currentTerm (step 1).
          zh: 如果 AppendEntries 的任期小于 currentTerm，则拒绝（第 1 步）。
        action:
          en: rejects this request of an earlier term, and keeps its entries
          zh: 拒绝这个较早任期的请求，并保留自己的条目
        without:
          en: A follower accepts a delayed request of a deposed leader, which overwrites entries that the new leader has committed.
          zh: 跟随者接受了已被取代的领导者的延迟请求，新领导者已提交的条目因此被覆盖。
        scope:
          harm: lost write
          prefix: [
            write 1, deliver 1->2 AppendRequest, write 1,
            campaign 2, deliver 2->3 VoteRequest, deliver 3->2 VoteReply, write 2,
            deliver 2->3 AppendRequest, deliver 3->2 AppendReply, deliver 2->3 AppendRequest, deliver 3->2 AppendReply,
          ]
          events: [campaign 1]
      - name: consistency check
        source: "5.3"
        rule:
          en: Reject AppendEntries unless the entry at prevLogIndex has prevLogTerm (step 2).
          zh: 除非 prevLogIndex 处的条目任期为 prevLogTerm，否则拒绝 AppendEntries（第 2 步）。
        action:
          en: rejects the request, because it has no matching entry at prevLogIndex
          zh: 拒绝该请求，因为它在 prevLogIndex 处没有匹配的条目
        without:
          en: A follower appends after any entry at prevLogIndex, or to a shorter log. It then applies other commands than the leader.
          zh: 无论 prevLogIndex 处是什么条目，跟随者都在其后追加；日志较短时则追加到末尾。于是它应用的命令与领导者不同。
        scope: {harm: lost write, prefix: [write 1]}
      - name: deletion of conflicting entries
        source: "5.3"
        rule:
          en: If an entry conflicts with a new one, delete it and all that follow it (step 3).
          zh: 如果已有条目与新条目冲突，则删除它及其后的所有条目（第 3 步）。
        action:
          en: replaces its conflicting entry with the leader's
          zh: 用领导者的条目替换自己的冲突条目
        without:
          en: A follower keeps its own entry, but acknowledges the leader's. The two apply different commands at that index.
          zh: 跟随者保留自己的条目，却确认了领导者的条目。两者在该索引处应用不同的命令。
        scope: {harm: lost write, prefix: [write 1]}
      - name: truncation only on conflict
        source: "5.3"
        rule:
          en: Keep the entries that do not conflict with the request (step 3).
          zh: 保留与请求不冲突的条目（第 3 步）。
        action:
          en: keeps the entry that follows those of the request
          zh: 保留位于请求末尾之后的条目
        without:
          en: A follower cuts its log to the end of every request. A delayed request then deletes an entry that the follower has acknowledged.
          zh: 跟随者总是把日志截断到请求的末尾。延迟的请求因此会删除跟随者已经确认的条目。
        scope:
          harm: lost write
          prefix: [write 1, duplicate 1->2 AppendRequest, write 1, deliver 1->2 AppendRequest, deliver 2->1 AppendReply]
          events: [campaign N]
      - name: no duplicate entries
        source: "5.5"
        rule:
          en: Append only the entries that are not already in the log (step 4).
          zh: 只追加日志中还没有的条目（第 4 步）。
        action:
          en: appends nothing, because it already has the entry
          zh: 不追加任何条目，因为它已有该条目
        without:
          en: A follower appends the entry of a duplicated request twice. The copy takes the index and the term of the leader's next entry.
          zh: 跟随者把重复请求中的条目追加了两次。副本占用了领导者下一个条目的索引和任期。
        scope:
          harm: lost write
          prefix: [write 1, duplicate 1->2 AppendRequest]
          events: [write N]
          followers_serve: true
      - name: commit from leaderCommit
        source: "5.3"
        rule:
          en: If leaderCommit is greater than commitIndex, advance commitIndex (step 5).
          zh: 如果 leaderCommit 大于 commitIndex，则推进 commitIndex（第 5 步）。
        action:
          en: advances commitIndex to leaderCommit, and applies the entry
          zh: 把 commitIndex 推进到 leaderCommit，并应用该条目
        without:
          en: A follower never learns that an entry is committed. It applies nothing, so it cannot respond to its clients.
          zh: 跟随者永远不知道条目已提交。它不应用任何条目，因此无法响应自己的客户端。
        scope: {harm: no progress, ending: [retry write N]}
      - name: commit only matched entries
        source: "5.3"
        rule:
          en: Do not advance commitIndex beyond the last entry of the request (step 5).
          zh: commitIndex 不得超过请求中的最后一个条目（第 5 步）。
        action:
          en: does not commit its entry after prevLogIndex
          zh: 不提交自己在 prevLogIndex 之后的条目
        without:
          en: An empty AppendEntries makes a follower commit a leftover entry of an earlier leader, which the request has not compared.
          zh: 一个空的 AppendEntries 使跟随者提交了先前领导者遗留的条目，而该请求并没有比较过这个条目。
        scope:
          harm: lost write
          prefix: [write 1, campaign 2, deliver 2->3 VoteRequest, deliver 3->2 VoteReply]
          events: [tick 2]

  - title: {en: Receiving RequestVote, zh: 接收 RequestVote}
    rules:
      - name: one vote per term
        source: "5.2"
        rule:
          en: Grant a vote only if votedFor is empty or is that candidate (step 2).
          zh: 只有 votedFor 为空或就是该候选人时才投票（第 2 步）。
        action:
          en: rejects the second candidate of this term
          zh: 拒绝本任期的第二个候选人
        without:
          en: Two candidates of one term both get a majority. Each leader serves clients without the writes of the other.
          zh: 同一任期的两个候选人都获得多数选票。每个领导者都在缺少对方写入的情况下服务客户端。
        scope:
          harm: stale read
          start: []
          prefix: [campaign 1, campaign 3, deliver 1->2 VoteRequest, deliver 3->2 VoteRequest]
          events: [write N]
      - name: election restriction
        source: 5.4.1
        rule:
          en: Reject a candidate whose log is less up to date than the voter's (step 2).
          zh: 如果候选人的日志不如投票者的新，则拒绝（第 2 步）。
        action:
          en: rejects the candidate, whose log is longer but ends in an earlier term
          zh: 拒绝该候选人，因为其日志虽然更长，却以更早的任期结尾
        without:
          en: Voters do not compare logs. A former leader wins, and overwrites committed entries. Comparing only lengths would not help, because that leader kept appending writes while it was cut off, and so has the longest log.
          zh: 投票者不比较日志。旧领导者当选，并覆盖已提交的条目。只比较长度也无济于事，因为旧领导者在失联期间仍不断追加写入，所以它的日志最长。
        scope:
          harm: lost write
          # n3 gets entries 2 to 4 in one message, and so does not learn that they are committed. Otherwise it would stop instead of deleting them.
          # n1 must learn of term 2 from a rejection. An AppendEntries from n2 would shorten its log.
          prefix: [
            write 1, deliver 1->2 AppendRequest, write 1, write 1, write 1,
            campaign 2, deliver 2->3 VoteRequest, deliver 3->2 VoteReply, write 2,
            deliver 2->3 AppendRequest, deliver 3->2 AppendReply, deliver 2->3 AppendRequest, deliver 3->2 AppendReply,
            deliver 1->3 AppendRequest, deliver 3->1 AppendReply, campaign 1, deliver 1->3 VoteRequest, deliver 3->1 VoteReply,
          ]
          events: [campaign 1]
      - name: log length comparison
        source: 5.4.1
        rule:
          en: If the last terms are equal, reject a candidate whose log is shorter (step 2).
          zh: 如果最后的任期相同，则拒绝日志较短的候选人（第 2 步）。
        action:
          en: rejects the candidate, whose log is shorter
          zh: 拒绝该候选人，因为其日志较短
        without:
          en: A candidate that has missed the last committed entry wins, and overwrites it.
          zh: 缺少最后一个已提交条目的候选人当选，并覆盖该条目。
        scope: &one_write {harm: lost write, prefix: [write 1], events: [campaign N]}

  - title: {en: All servers, zh: 所有服务器}
    rules:
      - name: apply only committed entries
        source: "5.3"
        rule:
          en: Apply an entry, and respond to its client, only when commitIndex has reached it.
          zh: 只有 commitIndex 到达某个条目后，才应用它并响应其客户端。
        action:
          en: does not apply the entry, which is not committed
          zh: 不应用这个尚未提交的条目
        without:
          en: A member applies an entry as soon as it has stored it. The next leader may lack that entry.
          zh: 成员一存储条目就应用它。下一任领导者可能没有该条目。
        scope: {harm: lost write, prefix: [write 1, crash 1], events: [campaign N]}
      - name: step down on a higher term
        source: "5.1"
        rule:
          en: A leader or candidate that receives a higher term adopts it and becomes a follower.
          zh: 领导者或候选人收到更高的任期时，采用该任期并成为跟随者。
        action:
          en: adopts the higher term, and becomes a follower
          zh: 采用更高的任期并成为跟随者
        without:
          en: A deposed leader ignores the new term. The others reject its entries, so its clients wait forever.
          zh: 已被取代的领导者忽略新任期。其他成员拒绝它的条目，它的客户端因此永远等待。
        scope: {harm: no progress, events: [campaign N], ending: [retry write 1]}
      - name: response term check
        source: "5.1"
        rule:
          en: Ignore a response whose term is less than currentTerm.
          zh: 忽略任期小于 currentTerm 的响应。
        action:
          en: ignores this vote of an earlier term
          zh: 忽略这张较早任期的选票
        without:
          en: A candidate counts a delayed vote from its previous election. The voter has since elected another leader for the new term.
          zh: 候选人计入了上一次选举中延迟的选票。而该投票者此后已在新任期选出了另一个领导者。
        scope:
          harm: stale read
          start: []
          prefix: [campaign 1, deliver 1->2 VoteRequest, campaign 1, campaign 3, campaign 3, deliver 3->2 VoteRequest]
          events: [write N]

  - title: {en: Followers and candidates, zh: 跟随者与候选人}
    rules:
      - name: election timeout
        source: "5.2"
        rule:
          en: A follower that receives nothing from a leader for an election timeout becomes a candidate.
          zh: 跟随者在一个选举超时内没有收到领导者的消息，就成为候选人。
        action:
          en: becomes a candidate, because its election timeout expires
          zh: 因选举超时到期而成为候选人
        without:
          en: After the leader has crashed, its followers wait for it forever.
          zh: 领导者崩溃后，它的跟随者永远等待下去。
        scope: &leader_crash {harm: no progress, prefix: [crash 1], events: [campaign N], ending: [retry write N]}
      - name: timer reset by the leader
        source: "5.2"
        rule:
          en: AppendEntries from the current leader resets the election timer.
          zh: 来自当前领导者的 AppendEntries 会重置选举计时器。
        action:
          en: resets its election timer
          zh: 重置自己的选举计时器
        without:
          en: Followers depose a healthy leader after every election timeout. Clients wait during each election, although nothing has failed.
          zh: 每过一个选举超时，跟随者就推翻健康的领导者。虽然没有任何故障，客户端在每次选举期间都要等待。
        is_outage: true
        scope: &idle_cluster
          harm: no progress
          cluster: 1 2 3 pre_vote=no
          events: [pass T]
          ending: [retry write N]
          deadline_ticks: 15
      - name: randomized timeouts
        source: "5.2"
        rule:
          en: Each member chooses its election timeout at random.
          zh: 每个成员随机选择自己的选举超时。
        action:
          en: counts toward a random timeout, not the same one as the others
          zh: 按随机的超时计时，而不是与其他成员相同的超时
        without:
          en: The followers become candidates at the same time and vote for themselves. They time out together again, so every election ends in a split vote.
          zh: 跟随者同时成为候选人并投票给自己。它们又同时超时，因此每次选举都以选票瓜分告终。
        scope: *leader_crash
      - name: new term for each election
        source: "5.2"
        rule:
          en: A candidate increments currentTerm.
          zh: 候选人递增 currentTerm。
        action:
          en: requests votes in a new term
          zh: 在新任期请求选票
        without:
          en: A candidate keeps its term, unless that is 0. The others have already voted in that term.
          zh: 候选人沿用自己的任期（任期 0 除外）。其他成员在该任期已经投过票。
        scope: *leader_crash
      - name: vote for self
        source: "5.2"
        rule:
          en: A candidate votes for itself.
          zh: 候选人给自己投票。
        action:
          en: votes for itself
          zh: 给自己投票
        without:
          en: A candidate needs a majority without its own vote. Two of three members cannot elect a leader.
          zh: 候选人必须在没有自己一票的情况下获得多数。三个成员中的两个无法选出领导者。
        scope: *leader_crash
      - name: timer reset for each election
        source: "5.2"
        rule:
          en: A candidate resets its election timer.
          zh: 候选人重置自己的选举计时器。
        action:
          en: resets its election timer, so the votes have time to arrive
          zh: 重置选举计时器，使选票有时间到达
        without:
          en: The timer stays expired, so every tick starts an election. A candidate wins only if votes arrive within a tick, as in a what-if branch.
          zh: 计时器一直处于超时状态，每个滴答都会开始一次选举。只有选票在一个滴答内到达（假设分支中就是如此），候选人才能当选。
        scope: *leader_crash
      - name: majority of votes
        source: "5.2"
        rule:
          en: A candidate becomes leader only with the votes of a majority.
          zh: 候选人只有获得多数选票才成为领导者。
        action:
          en: remains a candidate, and waits for votes
          zh: 保持候选人身份并等待选票
        without:
          en: A candidate leads without waiting for votes. No voter has checked its log, so it can lack a committed entry.
          zh: 候选人不等选票就开始领导。没有投票者检查过它的日志，因此它可能缺少已提交的条目。
        scope: *one_write
      - name: candidate follows the winner
        source: "5.2"
        rule:
          en: A candidate that receives AppendEntries from the leader of its term becomes a follower.
          zh: 候选人收到本任期领导者的 AppendEntries 后成为跟随者。
        action:
          en: follows the leader, and accepts its request
          zh: 跟随领导者并接受其请求
        without:
          en: A candidate that has lost ignores the winner. Its timeout expires again, and its next term deposes that healthy leader. Clients wait for another election.
          zh: 落选的候选人忽略当选者。它再次超时，其新任期迫使正常的领导者退位。客户端只能等待又一次选举。
        is_outage: true
        scope:
          harm: no progress
          start: []
          prefix: [campaign 1, campaign 2, drop 2->3, deliver 1->3 VoteRequest, deliver 3->1 VoteReply]
          events: [pass T]
          ending: [retry write 1]
          deadline_ticks: 10
      - name: election retry
        source: "5.2"
        rule:
          en: A candidate whose election timeout elapses starts a new election.
          zh: 候选人的选举超时到期后，开始新一轮选举。
        action:
          en: starts a new election, because its election timeout expires
          zh: 因选举超时到期而开始新一轮选举
        without:
          en: After one split vote, the candidates wait forever.
          zh: 一次选票瓜分之后，候选人永远等待下去。
        scope: *leader_crash

  - title: {en: Leaders, zh: 领导者}
    rules:
      - name: heartbeats
        source: "5.2"
        rule:
          en: An idle leader sends heartbeats.
          zh: 空闲的领导者发送心跳。
        action:
          en: sends heartbeats
          zh: 发送心跳
        without:
          en: Followers cannot distinguish an idle leader from a crashed one, and depose it. Clients wait during each election, although nothing has failed.
          zh: 跟随者无法区分空闲的领导者和崩溃的领导者，于是推翻它。虽然没有任何故障，客户端在每次选举期间都要等待。
        is_outage: true
        scope: *idle_cluster
      - name: retransmission
        source: 5.3, 5.5
        rule:
          en: A leader repeats an AppendEntries that gets no response.
          zh: 领导者重发没有得到响应的 AppendEntries。
        action:
          en: sends AppendEntries again, because the last one has no response
          zh: 再次发送 AppendEntries，因为上一个请求没有得到响应
        without:
          en: A leader waits forever for the response to one lost request. Its heartbeats prevent another election.
          zh: 领导者永远等待一个已丢失请求的响应。它的心跳又阻止了新的选举。
        scope: {harm: no progress, prefix: [crash 3], events: [campaign N], ending: [lose, retry write N]}
      - name: retry after rejection
        source: "5.3"
        rule:
          en: If a follower rejects AppendEntries because of its log, decrement nextIndex and retry.
          zh: 如果跟随者因日志不一致而拒绝 AppendEntries，则递减 nextIndex 并重试。
        action:
          en: decreases nextIndex, and sends the earlier entries
          zh: 减小 nextIndex 并发送更早的条目
        without:
          en: A new leader repeats the same request to a follower that lags. The follower never catches up, and the leader needs it for a majority.
          zh: 新领导者向落后的跟随者重复同一个请求。跟随者永远追不上，而领导者需要它才能构成多数派。
        scope: &lagging_follower
          harm: no progress
          prefix: [write 1, deliver 1->2 AppendRequest, drop 1->3, crash 1]
          events: [campaign N]
          ending: [retry write N]
      - name: matchIndex starts at 0
        source: figure 2
        rule:
          en: A new leader sets every matchIndex to 0. Only nextIndex starts with a guess.
          zh: 新领导者把每个 matchIndex 设为 0。只有 nextIndex 从猜测值开始。
        action:
          en: sets each follower's matchIndex to 0, not to the end of its own log
          zh: 把每个跟随者的 matchIndex 设为 0，而不是自己日志的末尾
        without:
          en: A new leader assumes that the followers have its whole log. It never sends an entry up to matchIndex, so a follower that lags never catches up.
          zh: 新领导者假定跟随者拥有它的全部日志。它从不发送 matchIndex 及之前的条目，因此落后的跟随者永远追不上。
        scope: *lagging_follower
      - name: majority for commit
        source: "5.3"
        rule:
          en: A leader commits an entry, and responds to its client, only when a majority has stored it.
          zh: 只有多数派存储了条目，领导者才提交它并响应其客户端。
        action:
          en: does not commit the entry, which no other member has
          zh: 不提交这个其他成员都没有的条目
        without:
          en: A leader commits an entry that only it has stored. The others elect a leader without it.
          zh: 领导者提交了只有自己存储的条目。其他成员选出了没有该条目的领导者。
        scope: {harm: lost write, prefix: [write 1, crash 1], events: [campaign N]}
      - name: current-term commit rule
        source: 5.4.2, figure 8
        rule:
          en: A leader counts replicas only for an entry of its own term.
          zh: 领导者只对自己任期的条目统计副本数。
        action:
          en: does not commit this entry of an earlier term, although a majority has it
          zh: 不提交这个较早任期的条目，尽管多数派已有它
        without:
          en: A leader commits an entry of an earlier term. A member whose last entry has a later term can still win, and overwrites it.
          zh: 领导者提交了较早任期的条目。最后一个条目任期更晚的成员仍然可以当选，并覆盖该条目。
        scope:
          harm: lost write
          cluster: 1 2 3 pre_vote=no check_quorum=no max_append_entries=1
          prefix: [write 1, campaign 3, deliver 3->1 VoteRequest, deliver 3->2 VoteRequest, deliver 2->3 VoteReply]
          events: [campaign N]

  - title: {en: Beyond figure 2, zh: 图 2 之外}
    rules:
      - name: no-op entry
        source: 8; thesis 6.4
        rule:
          en: A new leader appends an empty entry of its own term.
          zh: 新领导者追加一个属于自己任期的空条目。
        action:
          en: appends a no-op entry
          zh: 追加一个空操作条目
        without:
          en: A new leader does not know which of its entries are committed until it commits one of its own term. It cannot serve reads until a client writes.
          zh: 新领导者在提交自己任期的条目之前，无法知道哪些条目已提交。在有客户端写入之前，它无法响应读请求。
        scope:
          harm: no progress
          prefix: [write 1, deliver 1->2 AppendRequest, deliver 2->1 AppendReply, crash 1, lose]
          events: [campaign N]
          ending: [retry read 2]
      - name: PreVote
        source: thesis 9.6
        rule:
          en: A member increments its term only after a majority has confirmed that it could win.
          zh: 只有多数派表示它可以当选后，成员才递增任期。
        action:
          en: keeps its term, and first checks whether it could win
          zh: 保持任期不变，先询问自己能否当选
        without:
          en: An isolated member increments its term. When it rejoins, that term deposes a healthy leader, and clients wait for an election.
          zh: 被隔离的成员不断递增任期。它重新加入时，该任期推翻了健康的领导者，客户端只能等待选举。
        is_outage: true
        scope:
          harm: no progress
          cluster: 1 2 3
          prefix: [cut 3]
          events: [pass T]
          ending: [heal, pass 1, retry write 1]
          deadline_ticks: 15
      - name: CheckQuorum
        source: thesis 6.2
        rule:
          en: A leader that has received nothing from a majority for an election timeout steps down.
          zh: 领导者在一个选举超时内没有收到多数派的消息，就退位。
        action:
          en: steps down, because no majority has responded
          zh: 因没有得到多数派的响应而退位
        without:
          en: A leader that can send but not receive commits nothing. Its heartbeats keep the others from electing a new leader.
          zh: 只能发送而不能接收的领导者无法提交任何条目。它的心跳使其他成员无法选出新领导者。
        scope:
          harm: no progress
          cluster: 1 2 3
          prefix: [cut 2->1 3->1]
          events: [pass T]
          ending: [retry write 2]
          deadline_ticks: 60
      - name: one membership change at a time
        source: thesis 4.1
        rule:
          en: A leader starts a membership change only after the previous one is complete.
          zh: 领导者只有在上一次变更完成后，才开始成员变更。
        action:
          en: rejects the second change, because the first is pending
          zh: 拒绝第二次变更，因为第一次尚未完成
        without:
          en: Two changes overlap. The old and the new configuration have majorities that do not intersect, and each has a leader.
          zh: 两次变更相互重叠。新旧配置各有互不相交的多数派，并且各有一个领导者。
        scope:
          harm: stale read
          prefix: [
            change 1 -2, change 1 -3,
            deliver 1->2 AppendRequest 2, deliver 1->2 AppendRequest, deliver 2->1 AppendReply, campaign 2,
          ]
      - name: joint quorum
        source: "6"
        rule:
          en: A joint configuration needs a majority of the old voters and a majority of the new ones.
          zh: 联合配置需要旧投票成员的多数派和新投票成员的多数派。
        action:
          en: remains a candidate, because it lacks a majority of the new voters
          zh: 保持候选人身份，因为它没有获得新投票成员的多数选票
        without:
          en: One majority of all voters decides. It need not intersect a majority of the new configuration, which does not learn of its writes.
          zh: 由全体投票成员的一个多数派作决定。它不一定与新配置的多数派相交，后者因此不知道它的写入。
        scope:
          harm: stale read
          prefix: [
            change 1 -2 -3, deliver 1->2 AppendRequest, deliver 2->1 AppendReply,
            deliver 1->2 AppendRequest, deliver 2->1 AppendReply, campaign 2,
          ]
      - name: ReadIndex quorum check
        source: 8; thesis 6.4
        rule:
          en: Before it serves a read, a leader confirms with a majority that it still leads.
          zh: 领导者在响应读请求之前，先向多数派确认自己仍是领导者。
        action:
          en: lets the read wait until a majority has responded to a heartbeat
          zh: 让读取等待，直到多数派响应了心跳
        without:
          en: A deposed leader serves reads from its own state, without the writes of its successor.
          zh: 已被取代的领导者用自己的状态响应，其中缺少继任者的写入。
        scope: {harm: stale read, prefix: [cut 1]}
      - name: lease shorter than election timeout
        source: thesis 6.4.1
        rule:
          en: A leader's lease expires before another leader can be elected.
          zh: 领导者的租约在另一个领导者可能当选之前到期。
        action:
          en: takes a lease that ends 5 ticks after it sent the heartbeat, not 40
          zh: 获得的租约在它发出心跳 5 个滴答后到期，而不是 40 个
        without:
          en: An isolated leader still serves reads from its lease when its successor has committed a write.
          zh: 继任者已经提交了写入，而被隔离的领导者仍凭租约响应读请求。
        scope:
          harm: stale read
          cluster: 1 2 3 read_only_lease=yes
          start: [tick 2 10, tick 3 10, lose, campaign 1, settle]
          prefix: [pass 3, cut 1, pass 10]
          events: [pass 2, write N]
      - name: only voters confirm the leader
        source: thesis 4.2.1, 6.2, 6.4
        rule:
          en: A learner's response does not count for ReadIndex, CheckQuorum or the leader's lease.
          zh: 学习者的响应不计入 ReadIndex、CheckQuorum 和领导者租约。
        action:
          en: lets the read wait, because only a learner has responded
          zh: 让读取继续等待，因为只有学习者响应了
        without:
          en: A leader counts a learner's response like a voter's. The other voters elect a successor without either of them, and the deposed leader still serves reads.
          zh: 领导者把学习者的响应当作投票成员的响应来计数。其他投票成员不需要这两者就能选出继任者，而已被取代的领导者仍在响应读请求。
        scope:
          harm: stale read
          cluster: 1 2 3 learners=4 pre_vote=no check_quorum=no
          prefix: [cut 1 4 | 2 3]
      - name: demoted leader steps down
        source: thesis 4.2.2
        rule:
          en: A leader that becomes a learner steps down once that change is committed.
          zh: 变为学习者的领导者在该变更提交后退位。
        action:
          en: steps down, because it is no longer a voter
          zh: 因不再是投票成员而退位
        without:
          en: A learner stays the leader. If one voter remains, the leader assumes that it is that voter, and confirms reads alone. The real voter can elect itself and commit writes.
          zh: 学习者继续担任领导者。如果只剩一个投票成员，领导者会以为那就是自己，并独自确认读请求。而真正的投票成员可以选自己为领导者并提交写入。
        scope:
          harm: stale read
          cluster: 1 2 pre_vote=no check_quorum=no
          prefix: [change 1 ~1, deliver 1->2 AppendRequest, deliver 2->1 AppendReply, deliver 1->2 HeartbeatRequest, cut 1]

# The remaining rules of figure 2.
without_switch:
  - source: figure 2; thesis 3.8
    text:
      en: commitIndex may be volatile, because a restarted member learns it again from the leader. Tercet persists it as a hint, which only saves work, so a restarted member can show a commitIndex above 0.
      zh: commitIndex 可以是易失的，因为重启的成员会从领导者那里重新得知它。Tercet 把它作为提示持久化，这只能节省工作，因此重启的成员可能显示大于 0 的 commitIndex。
  - source: figure 2; thesis 3.8
    text:
      en: lastApplied is as volatile as the state machine. Persisting both only saves the work of applying the log again.
      zh: lastApplied 与状态机一样是易失的。把两者都持久化只能省去重新应用日志的工作。
  - source: "5.3"
    text:
      en: nextIndex starts after the leader's last entry. This only saves work, because the consistency check corrects a guess that is too high, and a follower skips the entries that it has.
      zh: nextIndex 从领导者最后一个条目之后开始。这只能节省工作，因为一致性检查会纠正过高的猜测，跟随者也会跳过已有的条目。
  - source: "5.1"
    text:
      en: Rejecting RequestVote of an earlier term only saves elections. The voter would waste its vote of currentTerm, and a candidate of an earlier term would step down at the response.
      zh: 拒绝较早任期的 RequestVote 只能减少选举次数。否则投票者会浪费它在 currentTerm 的选票，而较早任期的候选人收到响应后会退为跟随者。
  - source: "5.2"
    text:
      en: Granting a vote resets the election timer. This only saves elections, because it gives the candidate time to win.
      zh: 投出选票会重置选举计时器。这只能减少选举次数，因为它给了候选人当选的时间。
  - source: "5.2"
    text:
      en: A leader sends its first heartbeat immediately. This only saves time, because the next one follows within a heartbeat interval.
      zh: 领导者立即发送第一次心跳。这只能节省时间，因为下一次心跳会在一个心跳间隔内发出。
  - source: 5.1 to 5.3
    text:
      en: Members send requests, respond to them, and append the commands of clients. A member that does not is the same as one that has crashed, so crash it instead.
      zh: 成员发送请求、响应请求，并追加客户端的命令。不这样做的成员等同于已崩溃的成员，因此直接让它崩溃即可。
