title:
  en: Persistent state
  zh: 持久化状态
about:
  en: A member that forgets its vote in a crash can elect two leaders in one term.
  zh: 成员如果在崩溃后忘记自己的投票，就可能在一个任期选出两个领导者。
source: Raft 5.1, figure 2; thesis 3.8
stages:
  - chapter: {en: "Persist, then respond", zh: 先持久化再响应}
    do:
      - &start cluster 1 2 3 pre_vote=no check_quorum=no heartbeat_ticks=5 seed=245
      - &request |
        quietly cut 1 | 3
        quietly go 9 ticks
        disk hold 2
        go 1 tick
        quietly drop 1->3
        settle
    caption:
      en: n1 sends RequestVote, which reaches only n2. n2 grants its vote, but its disk is slow. It does not respond until the vote is persisted.
      zh: n1 发送 RequestVote，只有 n2 收到。n2 同意投票，但它的磁盘很慢。选票持久化之前它不会响应。
    expect: ["1: candidate", "2: vote=1"]
    because: fsync before voting
  - question:
      en: Why does n2 not respond immediately and persist the vote later?
      zh: n2 为什么不立即响应、稍后再持久化？
    correct:
      en: If it crashed in between, it would forget its vote
      zh: 如果在两者之间崩溃，它会忘记自己的投票
    incorrect:
      - en: Disks are faster than networks
        zh: 磁盘比网络快
      - en: n1 would have to wait longer
        zh: n1 会等得更久
    explanation:
      en: A member must persist its state before it sends a response that depends on it. In Raft, that state is currentTerm, votedFor and the log.
      zh: 成员必须先持久化状态，再发送依赖该状态的响应。在 Raft 中，这些状态是 currentTerm、votedFor 和日志。
    do: &crash |
      crash 2
      restart 2
    caption:
      en: n2 crashes before the write completes, and restarts without its vote. No other member has seen that vote.
      zh: n2 在写入完成前崩溃，重启后选票丢失。没有其他成员见过这张选票。
    expect: "2: vote=0"
    difference:
      en: Tercet also stores commitIndex, so that a restarted member can apply entries sooner. In figure 2, it is volatile and restarts at 0. Both are safe.
      zh: Tercet 还会保存 commitIndex，使重启的成员能更早应用条目。在图 2 中它是易失状态，重启后为 0。两种做法都安全。
  - do: &rival |
      go 3 ticks
      deliver 3->2
      deliver 2->3
    caption:
      en: n3 becomes a candidate in the same term, and n2 votes for it. n2 has sent only one vote, and the term has one leader.
      zh: n3 在同一任期成为候选人，n2 投票给它。n2 只发出过一票，该任期只有一个领导者。
    expect: ["3: leader term=1", "1: candidate term=1"]
  - chapter: {en: Respond first, zh: 先响应}
    do: [*start, quietly without fsync before voting, *request]
    caption:
      en: In the same run without the rule, n2 responds before it persists the vote. n1 has two votes and becomes leader in term 1.
      zh: 同样的运行，但禁用这条规则，n2 在持久化选票之前就响应。n1 得到两票，成为任期 1 的领导者。
    expect: "1: leader term=1"
    because: fsync before voting
  - do: [*crash, *rival]
    caption:
      en: n2 crashes before the write completes and restarts without a record of its vote. It then grants a second vote to n3. Term 1 now has two leaders.
      zh: n2 在写入完成前崩溃，重启后没有投票记录，于是又投票给 n3。现在任期 1 有两个领导者。
    expect: |
      1: leader term=1
      3: leader term=1
      broken: election safety: both lead
    because: fsync before voting
exercises:
  - en: Can a member safely forget its commitIndex? Its role? The current leader?
    zh: 成员可以安全地忘记 commitIndex 吗？角色呢？当前的领导者呢？
  - en: Restart n2 with an empty disk instead. Why is that worse than a crash?
    zh: 改让 n2 以空磁盘启动。为什么这比崩溃更糟？
notes:
  en: Many real bugs are variants of this one. A successful write() does not mean that the data is durable; that takes fsync.
  zh: 许多真实缺陷都是它的变体。write() 成功并不表示数据已持久化，还需要 fsync。
