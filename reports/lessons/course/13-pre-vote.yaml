title:
  en: PreVote
  zh: 预投票（PreVote）
about:
  en: A member that rejoins after a partition can depose a healthy leader, unless it first checks that it could win.
  zh: 分区后重新加入的成员可能迫使正常的领导者退位，除非它先确认自己能够当选。
source: thesis 4.2.3; 9.6
stages:
  - chapter: {en: A disruptive member, zh: 造成干扰的成员}
    quiet: true
    do:
      - &partition |
        cluster 1 2 3 heartbeat_ticks=5 seed=23360
        go 10 ticks
        settle
        cut 3
        go 9 ticks
      - without PreVote
    caption:
      en: n1 is the leader of a healthy cluster. A network partition has isolated n3, whose ring keeps filling.
      zh: n1 是领导者，集群运行正常。网络分区隔离了 n3，它的圆环越来越满。
    expect: ["1: leader term=1", "3: follower timer=9"]
  - do: &timeouts quietly go 31 ticks
    caption:
      en: n3 receives no heartbeats and starts an election. It gets no responses and retries, incrementing its term each time.
      zh: n3 收不到心跳，于是发起选举。它得不到响应，不断重试，每次都递增任期。
    expect: "3: term=4"
    because: PreVote
  - question:
      en: The partition heals. n1 is still the leader in term 1, and n3 is in term 4. What happens when they communicate?
      zh: 分区恢复。n1 仍是任期 1 的领导者，而 n3 在任期 4。它们通信时会发生什么？
    correct:
      en: n1 steps down because it sees a higher term
      zh: n1 看到更高的任期，于是退位
    incorrect:
      - en: n3 abandons its election and follows n1
        zh: n3 放弃尝试，跟随 n1
      - en: n3 immediately becomes leader
        zh: n3 立刻成为领导者
    explanation:
      en: A higher term always takes precedence. That is how a stale leader learns that it was replaced, but here no member has replaced it.
      zh: 较新的任期总是优先，旧领导者就是这样得知自己已被取代的。而这里并没有人取代它。
    do: &heal |
      heal
      deliver 1->3
      deliver 3->1
    caption:
      en: A healthy leader steps down because of a member that was merely disconnected. Writes are unavailable until the next election.
      zh: 正常的领导者仅因一个曾经断开的成员而退位。下一次选举完成之前无法写入。
    expect: "1: follower term=4"
    because: [PreVote, step down on a higher term]
  - chapter: {en: With PreVote, zh: 启用预投票}
    quiet: true
    do: [*partition, *timeouts]
    caption:
      en: Here is the same run with PreVote. After each timeout, n3 first becomes a pre-candidate, which checks whether the others would vote for it ("pre-granted"). It gets no responses, so it stays in term 1.
      zh: 同样的运行，但启用了预投票。每次超时后，n3 先成为预候选人，询问其他成员是否会投票给它（“预同意”）。它得不到响应，所以留在任期 1。
    expect: "3: pre_candidate term=1"
    because: PreVote
    difference:
      en: PreVote is not in the paper. It comes from section 9.6 of the thesis.
      zh: 论文中没有预投票，它出自博士论文 9.6 节。
  - do: *heal
    caption:
      en: The partition heals. The next heartbeat reaches n3, and it becomes a follower again. The cluster stayed available throughout.
      zh: 分区恢复。下一次心跳到达 n3，它重新成为跟随者。集群始终可用。
    expect: ["1: leader term=1", "3: follower leader=1"]
  - chapter: {en: One broken link, zh: 一条链路断开}
    quiet: true
    do: [cut 1 | 3, go 11 ticks]
    caption:
      en: Now only the link between n1 and n3 fails. n3 is about to time out again, and this time it can reach n2.
      zh: 现在只有 n1 和 n3 之间的链路断开。n3 即将再次超时，而这次它能连通 n2。
    expect: "3: follower"
  - do: [go 1 tick, deliver 3->2, deliver 2->3]
    caption:
      en: n3 checks whether n2 would vote for it. n2 rejects it, because it has an active leader. No term increases, and n1 remains leader.
      zh: n3 询问 n2 是否会投票给它。n2 有活跃的领导者，所以拒绝。任期没有增加，n1 仍是领导者。
    expect: ["1: leader term=1", "3: pre_candidate term=1"]
    because: [check_quorum, PreVote]
    difference:
      en: Figure 2 has no rule about an active leader. Section 6 adds one against removed members, which ignores the request. Tercet responds with a rejection.
      zh: 图 2 没有关于活跃领导者的规则。第 6 节为防止被移除成员的干扰增加了一条，做法是忽略请求。Tercet 则回复拒绝。
exercises:
  - en: At the last step, disable PreVote and continue. Does n3 ever become leader? What happens when the link is restored?
    zh: 在最后一步禁用预投票并继续。n3 会成为领导者吗？链路恢复时会发生什么？
notes:
  en: etcd supported PreVote for years before enabling it by default. Tercet enables it by default.
  zh: etcd 支持预投票多年之后才默认启用。Tercet 默认启用。
