title:
  en: Bugs that shipped
  zh: 已发布版本中的缺陷
about:
  en: Five published Raft libraries served stale reads, in six ways. Each run repeats one of them on Tercet's core, first without a rule and then with it.
  zh: 五个已发布的 Raft 库以六种方式返回过过期数据。本课在 Tercet 的核心上逐一重现：先禁用一条规则，再启用它。
source: "hashicorp/raft 1.8.0; MicroRaft 0.9; etcd's raft 3.7.0; Apache Ratis 3.3.0; SOFAJRaft 1.4.1; Raft 6; thesis 4.2, 6.2, 6.4"
stages:
  - chapter: {en: "1. hashicorp/raft: learners and reads", zh: "1. hashicorp/raft：学习者与读请求"}
    do:
      - &start cluster 1 2 3 learners=4
      - quietly without only voters confirm the leader
      - &elect |
        quietly campaign 1
        quietly settle
        quietly propose 1 x=1
        quietly settle
    caption:
      en: In hashicorp/raft 1.8.0, VerifyLeader confirms the leadership before a read, and a non-voter's response counts in it. Here, Tercet's core runs with a rule disabled, and counts in the same way. n1, n2 and n3 are voters. n4 is a non-voter, or learner.
      zh: 在 hashicorp/raft 1.8.0 中，VerifyLeader 在读取之前确认领导权，而无投票权成员的响应也被计入。这里的 Tercet 核心禁用了一条规则，按同样的方式计数。n1、n2、n3 是投票成员，n4 是无投票权成员，即学习者。
  - do: &transfer |
      quietly transfer 1 2
      deliver 1->2
      quietly cut 1 4 | 2 3
    caption:
      en: n1 transfers its leadership to n2, which starts an election immediately. A partition then separates n1 and the learner from the other voters.
      zh: n1 把领导权转移给 n2，n2 立即发起选举。随后网络分区把 n1 和学习者与其他投票成员隔开。
    expect: "2: candidate term=2"
  - do: &write_at_2 |
      quietly settle
      quietly propose 2 x=2
      quietly settle
    caption:
      en: n2 wins and commits x=2. n1 still considers itself the leader in term 1.
      zh: n2 当选并提交了 x=2。n1 仍然以为自己是任期 1 的领导者。
    expect: ["1: leader term=1 commit=2", "2: leader term=2 commit=4"]
  - question:
      en: A client reads x from n1, which needs two confirmations, including its own. It counts a learner's response. What does the client get?
      zh: 客户端从 n1 读取 x。n1 需要两个确认（包括它自己的），并且会计入学习者的响应。客户端会得到什么？
    correct: &old_value {en: "The old value, x=1", zh: 旧值 x=1}
    incorrect:
      - &new_value {en: "The new value, x=2", zh: 新值 x=2}
      - {en: "No response, because n1 reaches no other voter", zh: 没有响应，因为 n1 联系不上其他投票成员}
    explanation:
      en: Two of three voters overlap with every majority that can elect a leader. One voter and a learner do not.
      zh: 三个投票成员中的两个与任何能选出领导者的多数派都有交集。一个投票成员加一个学习者则不然。
    do: &read_with_learner |
      quietly read 1 1
      deliver 1->4
      deliver 4->1
    caption:
      en: n4 has not seen term 2 either, and responds to the heartbeat. n1 counts two confirmations, although only one is from a voter, and returns the stale value x=1.
      zh: n4 同样不知道任期 2，于是响应了心跳。n1 数到两个确认（尽管只有一个来自投票成员），返回过期的值 x=1。
    expect: "broken: read linearizability: member"
    because: only voters confirm the leader
  - chapter: {en: "1. With the rule", zh: "1. 启用规则"}
    quiet: true
    do: [*start, *elect, *transfer, *write_at_2]
    caption:
      en: Here is the same run just before the read. This time, only voters can confirm the leader.
      zh: 这是同样的运行，停在读请求之前。这次只有投票成员能确认领导者。
    expect: ["1: leader term=1 commit=2", "2: leader term=2 commit=4"]
  - do: *read_with_learner
    caption:
      en: n4 responds again, but n1 still needs n2 or n3. The read waits, so the client gets no stale value and can retry on another member.
      zh: n4 再次响应，但 n1 仍需要 n2 或 n3 的确认。读请求继续等待，所以客户端不会得到过期的值，可以向另一个成员重试。
    because: only voters confirm the leader

  - chapter: {en: "2. MicroRaft: learners and leases", zh: "2. MicroRaft：学习者与租约"}
    do:
      - &start_with_leases cluster 1 2 3 learners=4 read_only_lease=yes
      - quietly without only voters confirm the leader
      - &lease |
        quietly tick 2 9
        quietly tick 3 9
        quietly campaign 1
        quietly tick 2
        quietly tick 3
        quietly settle
        quietly propose 1 x=1
        quietly settle
        quietly tick 1
        quietly settle
      - &cut_with_learner quietly cut 1 4 | 2 3
    caption:
      en: MicroRaft 0.9 also counts a learner's responses. In this run, they count for CheckQuorum and for the leader's lease. n1 has committed x=1, and is now partitioned with the learner n4.
      zh: MicroRaft 0.9 也会计入学习者的响应。在这次运行中，这些响应被计入 CheckQuorum 和领导者租约。n1 已提交 x=1，现在它和学习者 n4 被分在同一个分区。
    expect: "1: leader commit=2"
  - question:
      en: All clocks run for 25 ticks. n1 checks its quorum every 10 ticks, and only n4 responds to it. Which members then consider themselves the leader?
      zh: 所有时钟运行 25 个滴答。n1 每 10 个滴答检查一次多数派，而只有 n4 响应它。之后哪些成员认为自己是领导者？
    correct: {en: "n1, and one of n2 and n3", zh: n1，以及 n2 和 n3 中的一个}
    incorrect:
      - {en: Only n1, zh: 只有 n1}
      - {en: Only one of n2 and n3, zh: 只有 n2 和 n3 中的一个}
    explanation:
      en: n1 and the learner pass every check. But n2 and n3 are a majority of the voters, and need neither of them for an election.
      zh: n1 加上学习者能通过每一次检查。但 n2 和 n3 是投票成员的多数派，选举不需要前两者。
    do: [&wait_25 quietly go 25 ticks, *write_at_2]
    caption:
      en: n2 is elected and commits x=2. n1 passes every quorum check, because it counts the learner. As in MicroRaft 0.9, the deposed leader does not step down.
      zh: n2 当选并提交了 x=2。n1 通过了每一次多数派检查，因为它计入了学习者。与 MicroRaft 0.9 一样，已被取代的领导者没有退位。
    expect: ["1: leader term=1 commit=2", "2: leader term=2 commit=4"]
    because: only voters confirm the leader
  - question:
      en: A client reads x from n1, whose lease lasts 5 ticks from a confirmed heartbeat. What does the client get?
      zh: 客户端从 n1 读取 x。n1 的租约从得到确认的心跳算起持续 5 个滴答。客户端会得到什么？
    correct: *old_value
    incorrect:
      - *new_value
      - {en: "No response, because the lease has expired", zh: 没有响应，因为租约已经到期}
    explanation:
      en: Each response of n4 has renewed the lease. But a learner's promise not to vote prevents no election.
      zh: n4 的每次响应都延长了租约。但学习者承诺不投票，并不能阻止任何选举。
    do: read 1 2
    caption:
      en: n1 serves the read from its lease, without a message, and returns the stale value x=1. The lease reads of MicroRaft 0.9 are stale in this situation too.
      zh: n1 不发送任何消息，凭租约处理读请求，返回过期的值 x=1。在这种情况下，MicroRaft 0.9 的租约读同样会返回过期数据。
    expect: ["broken: read linearizability: member", "1: sent=0"]
    because: only voters confirm the leader
  - chapter: {en: "2. With the rule", zh: "2. 启用规则"}
    do: [*start_with_leases, *lease, *cut_with_learner, *wait_25, *write_at_2]
    caption:
      en: In the same run with the rule, only voters count. The lease of n1 has expired, and n1 has failed a quorum check and stepped down.
      zh: 同样的运行，但启用了规则，只有投票成员参与计数。n1 的租约已经到期，它没有通过多数派检查，已经退位。
    expect: ["1: follower term=1 leader=0", "2: leader term=2 commit=4"]
    because: only voters confirm the leader
  - do: read 1 2
    caption:
      en: n1 knows no leader, and drops the read. The client can retry on another member.
      zh: n1 不知道谁是领导者，丢弃了读请求。客户端可以向另一个成员重试。
    expect: "rejected: read/no-leader"

  - chapter: {en: "3. etcd's raft: the end of a lease", zh: "3. etcd 的 raft 库：租约何时结束"}
    do:
      - *start_with_leases
      - quietly without lease shorter than election timeout
      - *lease
      - &isolate quietly cut 1
    caption:
      en: With the option ReadOnlyLeaseBased, a leader in etcd's raft 3.7.0 confirms reads until it steps down. The etcd server does not use that option. In this run, n1 behaves in the same way. It has committed x=1, and is now isolated.
      zh: 使用 ReadOnlyLeaseBased 选项时，etcd 的 raft 库 3.7.0 中的领导者在退位之前会一直确认读请求。etcd 服务器不使用该选项。在这次运行中，n1 的行为与此相同。它已提交 x=1，现在被隔离了。
    expect: "1: leader commit=2"
  - question:
      en: All clocks run equally fast. Every 10 ticks, n1 steps down unless a majority has responded since its last check. The others time out after 10 to 19 ticks. Can n1 serve a stale read?
      zh: 所有时钟的速率相同。n1 每 10 个滴答检查一次，如果自上次检查以来没有得到多数派的响应就退位。其他成员在 10 到 19 个滴答后超时。n1 可能返回过期数据吗？
    correct: {en: "Yes, n1 can still lead after another member is elected", zh: 可能，另一个成员当选后 n1 可能仍未退位}
    incorrect:
      - {en: "No, n1 steps down within 10 ticks", zh: 不可能，n1 会在 10 个滴答内退位}
      - {en: "No, that needs clock drift", zh: 不可能，那需要时钟漂移}
    explanation:
      en: The first check still counts responses from before the partition. Only the second one fails, after up to two election timeouts.
      zh: 第一次检查仍会计入分区之前的响应。第二次检查才会失败，那时最多已过去两个选举超时。
    do: [&wait_18 quietly go 18 ticks, *write_at_2]
    caption:
      en: After 18 ticks, n2 is the leader and has committed x=2. n1 has passed its first check, and its second is not due yet.
      zh: 18 个滴答之后，n2 已是领导者并提交了 x=2。n1 通过了第一次检查，第二次检查还没有到时间。
    expect: ["1: leader term=1 commit=2 timer=9", "2: leader term=2 commit=4"]
  - do: read 1 3
    caption:
      en: A client reads from n1, which returns the stale value x=1. In a test of the library with this option and equal clocks, about 70% of partitions had a stale read.
      zh: 客户端从 n1 读取，n1 返回过期的值 x=1。在启用该选项、时钟速率相同的条件下测试这个库，约 70% 的分区出现了过期读。
    expect: "broken: read linearizability: member"
    because: lease shorter than election timeout
  - chapter: {en: "3. With the rule", zh: "3. 启用规则"}
    do: [*start_with_leases, *lease, *isolate, *wait_18, *write_at_2, read 1 3]
    caption:
      en: In the same run with the rule, the lease ends 5 ticks after the last confirmed heartbeat, before any member can be elected. n1 has not stepped down yet, but it must now confirm the read with ReadIndex.
      zh: 同样的运行，但启用了规则。租约在最后一次得到确认的心跳之后 5 个滴答结束，那时还不可能有成员当选。n1 还没有退位，但现在必须用 ReadIndex 确认读请求。
    expect: ["1: leader term=1 sent=3", "2: leader term=2 commit=4"]
    because: lease shorter than election timeout
  - do: settle
    caption:
      en: The heartbeats of n1 are lost. The read waits, and the client gets no stale value.
      zh: n1 的心跳丢失了。读请求继续等待，客户端不会得到过期的值。

  - chapter: {en: "4. etcd's raft: a demoted leader", zh: "4. etcd 的 raft 库：被降级的领导者"}
    do:
      - &start_with_two_voters cluster 1 2 learners=3,4
      - quietly without demoted leader steps down
      - *elect
    caption:
      en: In etcd's raft 3.7.0, a leader that becomes a learner stays the leader by default. In this run, n1 behaves in the same way. It has committed x=1. Only n1 and n2 are voters.
      zh: 在 etcd 的 raft 库 3.7.0 中，变为学习者的领导者默认会继续担任领导者。在这次运行中，n1 的行为与此相同。它已提交 x=1。只有 n1 和 n2 是投票成员。
    expect: "1: leader commit=2"
  - do: &demote |
      quietly change 1 ~1
      quietly settle
    caption:
      en: n1 commits entry 3, which demotes it to a learner. It remains the leader, although n2 is now the only voter.
      zh: n1 提交了条目 3，把自己降级为学习者。它仍是领导者，尽管现在 n2 是唯一的投票成员。
    expect: ["1: leader commit=3", "2: commit=3"]
    because: demoted leader steps down
  - do: &write_alone |
      quietly cut 1
      quietly campaign 2
      quietly propose 2 x=2
      quietly settle
    caption:
      en: A partition isolates n1. n2 alone is a majority of the voters. It elects itself and commits x=2.
      zh: 网络分区隔离了 n1。n2 自己就是投票成员的多数派。它选自己为领导者，并提交了 x=2。
    expect: ["1: leader term=1 commit=3", "2: leader term=2 commit=5"]
  - question:
      en: If a cluster has only one voter, the library's leader confirms reads without waiting for a response. A client reads x from n1. What does it get?
      zh: 如果集群只有一个投票成员，这个库的领导者不等待任何响应就确认读请求。客户端从 n1 读取 x，会得到什么？
    correct: *old_value
    incorrect:
      - *new_value
      - {en: "No response, because n1 cannot reach the voter", zh: 没有响应，因为 n1 联系不上那个投票成员}
    explanation:
      en: Confirming a read alone is safe only if the leader is the one voter. n1 assumes that it is.
      zh: 只有领导者自己就是那唯一的投票成员时，独自确认读请求才是安全的。n1 以为自己就是。
    do: read 1 4
    caption:
      en: n1 confirms the read alone, and returns the stale value x=1.
      zh: n1 独自确认了读请求，返回过期的值 x=1。
    expect: "broken: read linearizability: member"
    because: demoted leader steps down
  - chapter: {en: "4. With the rule", zh: "4. 启用规则"}
    do: [*start_with_two_voters, *elect, *demote]
    caption:
      en: In the same run with the rule, n1 steps down when it applies its own demotion.
      zh: 同样的运行，但启用了规则。n1 在应用自己的降级时退位。
    expect: "1: follower commit=3"
    because: demoted leader steps down
  - do: [*write_alone, read 1 4]
    caption:
      en: A partition isolates n1. n2 again elects itself and commits x=2. n1 knows no leader, and drops the read.
      zh: 网络分区隔离了 n1。n2 再次选自己为领导者并提交了 x=2。n1 不知道谁是领导者，丢弃了读请求。
    expect: ["1: follower leader=0", "2: leader term=2 commit=5", "rejected: read/no-leader"]

  - chapter: {en: "5. Apache Ratis: an old confirmation", zh: "5. Apache Ratis：旧的确认"}
    do:
      - &start_with_three_voters cluster 1 2 3 check_quorum=no
      - *elect
      - &confirmed_read |
        quietly read 1 5
        quietly settle
    caption:
      en: With the option LINEARIZABLE, a leader in Apache Ratis 3.3.0 reuses its last confirmation while its commit index is unchanged. Here, n1 has committed x=1, and a majority has just confirmed a read.
      zh: 使用 LINEARIZABLE 选项时，Apache Ratis 3.3.0 中的领导者只要提交索引不变，就会沿用上一次的确认。这里 n1 已提交 x=1，多数派刚刚确认了一个读请求。
    expect: "1: leader commit=2"
  - do: [*isolate, &campaign_2 quietly campaign 2, *write_at_2]
    caption:
      en: A partition isolates n1. n2 is elected and commits x=2. The commitIndex of n1 is still 2.
      zh: 网络分区隔离了 n1。n2 当选并提交了 x=2。n1 的 commitIndex 仍是 2。
    expect: ["1: leader term=1 commit=2", "2: leader term=2 commit=4"]
  - question:
      en: A client reads x from n1, which reuses its last confirmation. What does the client get?
      zh: 客户端从 n1 读取 x，n1 沿用上一次的确认。客户端会得到什么？
    correct: *old_value
    incorrect:
      - *new_value
      - {en: "No response, because n1 reaches no other voter", zh: 没有响应，因为 n1 联系不上其他投票成员}
    explanation:
      en: An isolated leader learns of no further commit. Its commitIndex therefore stays the same, whatever the others do.
      zh: 被隔离的领导者无从得知新的提交。因此无论其他成员做什么，它的 commitIndex 都不变。
    do: [quietly without ReadIndex quorum check, read 1 6]
    caption:
      en: With a rule disabled, n1 also requests no new confirmation. It returns the stale value x=1.
      zh: 禁用一条规则后，n1 同样不再请求新的确认。它返回过期的值 x=1。
    expect: ["broken: read linearizability: member", "1: sent=0"]
    because: ReadIndex quorum check
  - chapter: {en: "5. With the rule", zh: "5. 启用规则"}
    do: [*start_with_three_voters, *elect, *confirmed_read, *isolate, *campaign_2, *write_at_2, read 1 6]
    caption:
      en: In the same run with the rule, n1 sends new heartbeats. Only responses to those can confirm the read, so it waits.
      zh: 同样的运行，但启用了规则。n1 发送新的心跳。只有对这些心跳的响应才能确认读请求，所以它继续等待。
    expect: ["1: leader term=1 sent=2", "2: leader term=2 commit=4"]
    because: ReadIndex quorum check

  - chapter: {en: "6. SOFAJRaft: a membership change", zh: "6. SOFAJRaft：成员变更"}
    do:
      - &start_with_two_learners cluster 1 2 3 learners=4,5 check_quorum=no
      - *elect
      - &replace_voters |
        quietly change 1 explicit +4 +5 -2 -3
        quietly deliver 1->2
        quietly deliver 2->1
        quietly cut 1 4 5 | 2 3
        quietly settle
    caption:
      en: In SOFAJRaft 1.4.1, only the new voters confirm a read during a membership change. Here, n1 has committed x=1, and a joint configuration in which n4 and n5 replace n2 and n3. A partition has cut off n2 and n3 before they learned of that commit.
      zh: 在 SOFAJRaft 1.4.1 中，成员变更期间只由新的投票成员确认读请求。这里 n1 已提交 x=1 和一个联合配置，其中 n4 和 n5 取代 n2 和 n3。n2 和 n3 还没得知这次提交，就被网络分区隔开了。
    expect: ["1: leader commit=3", "2: last=3 commit=2"]
  - do: [&hold_2 quietly apply hold 2, *campaign_2, *write_at_2, &release_2 quietly apply release 2]
    caption:
      en: n2 and n3 are a majority of the old voters. They elect n2, which commits x=2 before it applies the change.
      zh: n2 和 n3 是旧投票成员的多数派。它们选出 n2，n2 在应用这次变更之前提交了 x=2。
    expect: ["1: leader term=1 commit=3", "2: leader term=2 commit=5"]
    difference:
      en: n2 stores the joint configuration, so in the paper it would already use it. In Tercet, as in etcd, a configuration takes effect only when its entry is applied.
      zh: n2 已保存联合配置，按照论文它此时就会使用该配置。Tercet 和 etcd 一样，配置在其条目被应用时才生效。
  - question:
      en: A client reads x from n1. The new voters n1, n4 and n5 confirm the read, and n1 accepts that. What does the client get?
      zh: 客户端从 n1 读取 x。新的投票成员 n1、n4、n5 确认了读请求，n1 接受了这些确认。客户端会得到什么？
    correct: *old_value
    incorrect:
      - *new_value
      - {en: "No response, because n1 reaches no other old voter", zh: 没有响应，因为 n1 联系不上其他旧投票成员}
    explanation:
      en: A majority of the new voters need not overlap with a majority of the old ones, which can still elect a leader.
      zh: 新投票成员的多数派不一定与旧投票成员的多数派有交集，而后者仍然能选出领导者。
    do:
      - quietly without joint quorum
      - &read_with_new_voters |
        quietly read 1 7
        deliver 1->4
        deliver 1->5
        deliver 4->1
        deliver 5->1
    caption:
      en: With a rule disabled, n1 accepts any three of the five members, so the new voters suffice here too. They are no quorum, which also needs two old voters. n1 returns the stale value x=1.
      zh: 禁用一条规则后，n1 接受五个成员中任意三个的确认，所以这里同样只需要新的投票成员。但它们不构成联合配置的多数派，那还需要两个旧投票成员。n1 返回过期的值 x=1。
    expect: "broken: read linearizability: member"
    because: joint quorum
  - chapter: {en: "6. With the rule", zh: "6. 启用规则"}
    quiet: true
    do: [*start_with_two_learners, *elect, *replace_voters, *hold_2, *campaign_2, *write_at_2, *release_2]
    caption:
      en: Here is the same run just before the read. This time, n1 needs a majority of the old voters too.
      zh: 这是同样的运行，停在读请求之前。这次 n1 还需要旧投票成员的多数派。
    expect: ["1: leader term=1 commit=3", "2: leader term=2 commit=5"]
  - do: *read_with_new_voters
    caption:
      en: n4 and n5 respond again, but n1 still needs n2 or n3. The read waits, so the client gets no stale value.
      zh: n4 和 n5 再次响应，但 n1 仍需要 n2 或 n3 的确认。读请求继续等待，所以客户端不会得到过期的值。
    because: joint quorum
exercises:
  - en: In all six runs, n1 served a read after another leader had committed a write. For each, which members would have had to confirm that read?
    zh: 在六次运行中，n1 都在另一个领导者提交写入之后处理了读请求。每一次本应由哪些成员来确认这个读请求？
  - en: In run 3, how does the time between the last quorum check and the partition affect the risk of a stale read?
    zh: 在第 3 次运行中，上一次多数派检查与分区之间的间隔如何影响过期读的风险？
  - en: Design a test that fails if a learner's response confirms a read. Why does a test without a partition miss that bug?
    zh: 设计一个测试，使它在学习者的响应确认了读请求时失败。为什么没有分区的测试发现不了这个缺陷？
  - en: In raft-rs 0.7.0, responses are matched by the caller's context, so a slow response to a first try confirms its retry, and all reads before it. Construct a stale read from that. Why do numbered rounds prevent it?
    zh: 在 raft-rs 0.7.0 中，响应按调用者的上下文来匹配，因此对第一次尝试的迟到响应会确认它的重试，以及排在重试之前的所有读请求。请据此构造一次过期读。为什么给每一轮编号就能避免它？
notes:
  en: Teach lessons 9, 10, 12 and 14 first. The runs show Tercet's core with a rule disabled, not the libraries' code. The statements about a library apply to the named version.
  zh: 请先讲第 9、10、12 和 14 课。这些运行展示的是禁用了一条规则的 Tercet 核心，而不是这些库的代码。关于各个库的陈述只适用于所列的版本。
