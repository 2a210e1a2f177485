title:
  en: Split votes
  zh: 选票瓜分
about:
  en: Two candidates split the vote, and randomized election timeouts break the tie.
  zh: 两个候选人瓜分选票，随机的选举超时打破平局。
source: Raft 5.2
hides: [index, steps, commit, applied]
stages:
  - chapter: {en: Two candidates, zh: 两个候选人}
    do: cluster 1 2 3 4 pre_vote=no check_quorum=no seed=22008
    caption:
      en: This cluster has four members and no leader yet. A candidate needs a majority, which is three votes.
      zh: 这个集群有四个成员，还没有领导者。候选人需要多数派，也就是三票。
  - do: quietly go 10 ticks
    caption:
      en: n1 and n2 happen to have drawn the same timeout. Both rings are almost full.
      zh: n1 和 n2 碰巧抽到了相同的超时，两个圆环都快满了。
  - do: quietly go 1 tick
    caption:
      en: The election timeouts of n1 and n2 expire at the same time. Both become candidates in term 1 and vote for themselves.
      zh: n1 和 n2 同时选举超时。两者都成为任期 1 的候选人，并投票给自己。
    expect: ["1: candidate term=1 vote=1", "2: candidate term=1 vote=2"]
    because: [election timeout, vote for self]
  - quiet: true
    do: [deliver 1->3, deliver 2->4]
    caption:
      en: n3 receives RequestVote from n1 first, and n4 from n2. Votes are granted first come, first served.
      zh: n3 先收到 n1 的 RequestVote，n4 先收到 n2 的。投票遵循先到先得。
    expect: ["3: vote=1", "4: vote=2"]
  - question:
      en: Now the RequestVote from n2 reaches n3, which has voted for n1. What does n3 do?
      zh: 现在 n2 的 RequestVote 到达 n3，而 n3 已经投给了 n1。n3 会怎么做？
    correct:
      en: It rejects the request, because it votes once per term
      zh: 拒绝。一个任期只有一票
    incorrect:
      - en: It also votes for n2
        zh: 也投给 n2
      - en: It withdraws its first vote
        zh: 收回第一票
    explanation:
      en: If a member could vote twice, two candidates could each win a majority in the same term. A member therefore persists its vote before it responds, so that the vote survives a restart.
      zh: 如果成员可以投两次票，两个候选人就可能在同一任期都获得多数派。因此成员先持久化选票再响应，重启后选票仍然有效。
    quiet: true
    do: [deliver 3->1, deliver 4->2, deliver 2->3, deliver 1->4]
    caption:
      en: n3 rejects n2, and n4 rejects n1, because both have already voted in term 1.
      zh: n3 拒绝 n2，n4 拒绝 n1，因为两者在任期 1 都已经投过票。
    expect: ["3: vote=1", "4: vote=2"]
    because: one vote per term
  - do: quietly settle
    caption:
      en: The candidates also reject each other. Each has two votes and needs three, so both give up. That is safe. A term may have no leader, but never two.
      zh: 两个候选人也互相拒绝。它们各得两票，而当选需要三票，所以都放弃了。这是安全的：一个任期可以没有领导者，但绝不能有两个。
    expect: ["1: follower term=1 leader=0", "2: follower term=1 leader=0"]
    because: one vote per term
    difference:
      en: In figure 2, both stay candidates until their next timeout. In Tercet, a candidate becomes a follower as soon as it has too many rejections to win.
      zh: 在图 2 中，两者保持候选人身份直到下一次超时。在 Tercet 中，候选人一旦被拒绝的次数多到不可能当选，就立即成为跟随者。
  - chapter: {en: Randomized timeouts, zh: 随机超时}
    do: quietly go 9 ticks
    caption:
      en: Every member has drawn a new random timeout. This time, the ring of n2 is far ahead.
      zh: 每个成员都重新抽取了随机的超时。这次 n2 的圆环遥遥领先。
  - do: quietly go 1 tick
    caption:
      en: Because the timeouts differ, n2 is the only candidate in term 2.
      zh: 因为超时各不相同，n2 是任期 2 唯一的候选人。
    expect: ["2: candidate term=2", "1: follower", "3: follower", "4: follower"]
    because: randomized timeouts
  - question:
      en: What would cause repeated split votes?
      zh: 什么会让选票一次又一次被瓜分？
    correct:
      en: Nearly equal election timeouts
      zh: 选举超时几乎相同
    incorrect:
      - en: Too few members
        zh: 成员太少
      - en: Logs that are too long
        zh: 日志太长
    explanation:
      en: The first candidate needs time to reach the others. Election timeouts are therefore chosen from a range much wider than the network latency, 150 to 300 ms in the paper and 1 to 2 s here.
      zh: 第一个候选人需要时间联系其他成员。因此选举超时从远大于网络延迟的范围内随机选取：论文中是 150 到 300 毫秒，这里是 1 到 2 秒。
    do: quietly settle
    caption:
      en: The requests of n2 arrive before any other timeout expires, and it wins term 2 with all votes.
      zh: n2 的请求在其他成员超时之前到达，它以全票赢得任期 2。
    expect: ["2: leader term=2", "1: vote=2", "3: vote=2", "4: vote=2"]
exercises:
  - en: Go back to the tie and let the election timeout of n3 expire. For which term does it request votes?
    zh: 回到平局处，让 n3 选举超时。它为哪个任期请求投票？
  - en: Disable the rule "one vote per term" before the votes are cast. Which safety property is violated?
    zh: 在投票之前禁用“一个任期只投一票”规则。哪条安全性质被违反？
notes:
  en: With three running members, a tie needs three candidates. Ask why.
  zh: 三个成员都在运行时，要打平需要三个候选人。问问大家为什么。
