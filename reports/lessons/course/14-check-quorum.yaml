title:
  en: Partial partitions and CheckQuorum
  zh: 部分分区与 CheckQuorum
about:
  en: A leader that reaches only a minority can block the cluster. CheckQuorum makes it step down, and PreVote protects its successor.
  zh: 只能连通少数派的领导者可能阻塞整个集群。CheckQuorum 让它退位，预投票保护它的继任者。
source: thesis 4.2.3; 6.2; 9.6
stages:
  - chapter: {en: Without CheckQuorum, zh: 没有 CheckQuorum}
    do:
      - &partition |
        cluster 1 2 3 4 heartbeat_ticks=5 seed=24445
        quietly go 10 ticks
        quietly settle
        cut 1 | 3 4
        quietly go 11 ticks
      - without CheckQuorum
    caption:
      en: A network fault cuts the leader n1 off from n3 and n4, but not from n2. A majority of four is three, so n1 cannot commit. n2, n3 and n4 still reach each other. In this run, a leader never checks whether it has a majority.
      zh: 网络故障切断了领导者 n1 与 n3、n4 的链路，但它仍能连通 n2。四个成员的多数派是三个，所以 n1 无法提交。n2、n3 和 n4 之间仍然连通。在这次运行中，领导者从不检查自己是否拥有多数派。
    expect: "1: leader term=1"
  - question:
      en: n2, n3 and n4 are a connected majority. The election timeout of n3 expires, and it sends PreVote. Is n3 elected?
      zh: n2、n3 和 n4 是相互连通的多数派。n3 选举超时，发送 PreVote。n3 能当选吗？
    correct:
      en: No, n2 still receives heartbeats from n1 and rejects it
      zh: 不能，n2 仍能收到 n1 的心跳，所以拒绝它
    incorrect:
      - en: Yes, a connected majority always elects a leader
        zh: 能，连通的多数派总能选出领导者
      - en: No, its log is less up to date than that of n2
        zh: 不能，它的日志不如 n2 的新
    explanation:
      en: A member that has an active leader rejects other candidates, as in the previous lesson. n2 cannot know that this leader has lost its majority.
      zh: 与上一课一样，有活跃领导者的成员会拒绝其他候选人。n2 无从得知这个领导者已经失去了多数派。
    do: |
      go 1 tick
      deliver 3->4
      deliver 4->3
      deliver 3->2
      deliver 2->3
    caption:
      en: n4 grants the pre-vote, but n2 rejects it. n3 has two of the three that it needs.
      zh: n4 同意了预投票，但 n2 拒绝了。n3 需要三票，只得到两票。
    expect: |
      2: follower leader=1
      3: pre_candidate term=1
    because: check_quorum
  - do: |
      propose 1 x=1
      quietly go 40 ticks
    caption:
      en: A client writes x=1, and several election timeouts pass. The entry is on only two members and stays uncommitted. n3 and n4 keep retrying, and n2 keeps rejecting them. No write succeeds until the network is repaired.
      zh: 客户端写入 x=1，随后过去了几个选举超时。该条目只在两个成员上，始终未提交。n3 和 n4 不断重试，n2 不断拒绝。网络修复之前，任何写入都不会成功。
    expect: |
      1: leader term=1 last=2 commit=1
      2: follower leader=1 last=2
      3: pre_candidate term=1
      4: pre_candidate term=1
    because: CheckQuorum
  - chapter: {en: Without PreVote, zh: 没有预投票}
    do:
      - *partition
      - without PreVote
    caption:
      en: Here is the same fault with CheckQuorum, but without PreVote. Once per election timeout, the leader counts the members that have responded since its last check.
      zh: 同样的故障，这次有 CheckQuorum，但没有预投票。每过一个选举超时，领导者都会统计自上次检查以来有哪些成员响应过。
    difference:
      en: CheckQuorum is not in the paper. It comes from section 6.2 of the thesis, and has its name from etcd.
      zh: 论文中没有 CheckQuorum。它出自博士论文 6.2 节，名称来自 etcd。
  - question:
      en: At its next check, only n2 will have responded to n1. What does n1 do?
      zh: 到下一次检查时，只有 n2 响应了 n1。n1 会怎么做？
    correct:
      en: It steps down and stops sending heartbeats
      zh: 退位，并停止发送心跳
    incorrect:
      - en: It remains leader until it sees a higher term
        zh: 继续担任领导者，直到看到更高的任期
      - en: It removes n3 and n4 from the cluster
        zh: 把 n3 和 n4 移出集群
    explanation:
      en: n1 and n2 are not a majority. A leader may step down at any time without harm to safety. Removing a member would need a majority.
      zh: n1 和 n2 不构成多数派。领导者随时退位都不会损害安全性。而移除成员本身就需要多数派。
    do: &step-down |
      quietly go 8 ticks
      go 1 tick
    caption:
      en: n1 becomes a follower in the same term. Its heartbeats no longer keep n2 from voting.
      zh: n1 在同一任期内成为跟随者。它的心跳不再阻止 n2 投票。
    expect: "1: follower term=1 leader=0"
    because: CheckQuorum
  - do: &elect |
      quietly go 5 ticks
      go 1 tick
      quietly settle
    caption:
      en: After an election timeout without heartbeats, n2 is free to vote. n3, whose first election has failed, wins term 3, and the cluster can commit again.
      zh: 一个选举超时内没有收到心跳之后，n2 可以投票了。n3 的第一次选举失败了，这次它赢得任期 3，集群又可以提交了。
    expect: "3: leader term=3 commit=2"
  - do: &retry quietly go 30 ticks
    caption:
      en: n1 receives nothing from the new leader, so it starts one election after another. n2 rejects it and stays in term 3, but the term of n1 keeps growing.
      zh: n1 收不到新领导者的消息，于是一次次发起选举。n2 拒绝它并留在任期 3，但 n1 的任期不断增长。
    expect: |
      1: candidate term=4
      2: follower term=3 leader=3
    because: PreVote
  - question:
      en: The faulty link between n1 and n3 works for a moment. A heartbeat of n3 reaches n1, which responds. What happens?
      zh: n1 和 n3 之间的故障链路短暂恢复。n3 的心跳到达 n1，n1 作出响应。会发生什么？
    correct: {en: n3 steps down, zh: n3 退位}
    incorrect:
      - {en: n1 follows n3, zh: n1 跟随 n3}
      - {en: n3 ignores n1 because it has a majority, zh: n3 拥有多数派，所以忽略 n1}
    explanation:
      en: The response carries term 4, and a higher term always takes precedence. CheckQuorum does not prevent that.
      zh: 响应带有任期 4，而更高的任期总是优先。CheckQuorum 无法阻止这一点。
    do: &reconnect |
      heal 1 | 3
      deliver 3->1
      deliver 1->3
      cut 1 | 3
    caption:
      en: The cluster has lost a working leader, and writes wait for another election. An unreliable link can repeat this again and again.
      zh: 集群失去了一个正常的领导者，写入只能等待下一次选举。不稳定的链路会让这种情况反复发生。
    expect: "3: follower term=4 leader=0"
    because: [PreVote, step down on a higher term]
  - chapter: {en: With both, zh: 两者都启用}
    quiet: true
    do: [*partition, *step-down, *elect]
    caption:
      en: Here is the same run with both rules, which is the default in Tercet. CheckQuorum has made n1 step down, and n3 has won term 2.
      zh: 同样的运行，这次两条规则都启用，这也是 Tercet 的默认设置。CheckQuorum 已让 n1 退位，n3 赢得了任期 2。
    expect: |
      1: follower term=1
      3: leader term=2
    because: CheckQuorum
  - do: *retry
    caption:
      en: n1 times out as before, but now sends PreVote. It never gets a majority, so it starts no election, and its term never exceeds that of the leader.
      zh: n1 和之前一样超时，但这次发送的是 PreVote。它始终得不到多数派，所以不会发起选举，任期也不会超过领导者的任期。
    expect: |
      1: pre_candidate term=2
      3: leader term=2
    because: PreVote
  - do: *reconnect
    caption:
      en: The link works for a moment again. This time n1 follows n3, which remains leader.
      zh: 链路再次短暂恢复。这一次 n1 跟随 n3，n3 仍是领导者。
    expect: |
      1: follower term=2 leader=3
      3: leader term=2
  - do: |
      propose 3 x=1
      quietly settle
    caption:
      en: The write commits although the links are still cut. CheckQuorum removes a leader that has no majority, and PreVote protects a leader that has one.
      zh: 尽管链路仍然断开，写入还是提交了。CheckQuorum 让没有多数派的领导者退位，预投票则保护拥有多数派的领导者。
    expect: "3: leader term=2 last=3 commit=3"
exercises:
  - en: In the first run, cut the link between n1 and n2 as well. Why does a worse fault let the cluster recover?
    zh: 在第一次运行中，再断开 n1 和 n2 之间的链路。为什么更严重的故障反而让集群恢复？
  - en: A leader can send to all members, but receives nothing. Which of the two rules restores progress?
    zh: 领导者能向所有成员发送消息，却收不到任何消息。两条规则中的哪一条能让集群恢复服务？
notes:
  en: Both rules affect only availability, and all three runs are safe. In November 2020, a partly failed switch left an etcd cluster at Cloudflare without a stable leader, which started an incident of more than six hours. The paper "Examining Raft's behaviour during partial network failures" (2021) concludes that PreVote might have prevented it. This lesson shows the mechanisms and does not replay that incident. The setting check_quorum also controls whether a member with an active leader rejects candidates. The first run keeps that part, and disables only the leader's check.
  zh: 这两条规则只影响可用性，三次运行都是安全的。2020 年 11 月，一台部分失效的交换机使 Cloudflare 的一个 etcd 集群没有稳定的领导者，由此引发了六个多小时的事故。论文《Examining Raft's behaviour during partial network failures》（2021）认为预投票本可能避免这次事故。本课展示的是其中的机制，并不重现那次事故。check_quorum 设置还决定有活跃领导者的成员是否拒绝候选人。第一次运行保留了这一部分，只禁用领导者的检查。
