title:
  en: Leader election
  zh: 领导者选举
about:
  en: After an election timeout, a member requests votes, and a majority makes it the leader for a term.
  zh: 选举超时后，成员请求投票，多数派的选票使它成为一个任期的领导者。
source: Raft 5.1; 5.2
hides: [timer, term, vote, messages, no-op, index, steps, commit, applied]
stages:
  - chapter: {en: The first election, zh: 第一次选举}
    do: cluster 1 2 3 pre_vote=no check_quorum=no heartbeat_ticks=5 seed=622
    caption:
      en: Three members have just started, and all are followers. They must choose a leader by themselves, in an election.
      zh: 三个成员刚刚启动，都是跟随者。它们必须通过选举自己选出领导者。
  - introduces: timer
    do: quietly go 8 ticks
    caption:
      en: Each member waits for a message from a leader, but only for a random time, its election timeout. The ring around it is a timer that shows how much of that time has passed.
      zh: 每个成员都在等待领导者的消息，但只等一段随机的时间，即它的选举超时。成员周围的圆环是计时器，显示这段时间已经过去了多少。
    expect: ["1: timer=8", "2: timer=8", "3: timer=8"]
  - question:
      en: Look at the rings. Which member will stop waiting first?
      zh: 请看圆环。哪个成员会最先停止等待？
    correct: {en: n1, zh: n1}
    incorrect: [{en: n2, zh: n2}, {en: n3, zh: n3}]
    explanation:
      en: All clocks run at the same rate, but n1 has drawn the shortest timeout. Its ring is the fullest.
      zh: 所有时钟的速率相同，但 n1 抽到的超时最短，它的圆环最满。
    introduces: [vote, messages]
    do: quietly go 2 ticks
    caption:
      en: The timeout of n1 expires, so it becomes a candidate and restarts its timer. It votes for itself, and requests the other votes with the message RequestVote.
      zh: n1 的超时到期，于是它成为候选人并重新计时。它投票给自己，并用 RequestVote 消息请求其他成员投票。
    expect: ["1: candidate vote=1 timer=0", "2: follower", "3: follower"]
    because: [election timeout, vote for self, timer reset for each election]
  - introduces: term
    caption:
      en: Every election starts a numbered period, a term. n1 has started term 1. The others are still in term 0, and will learn the new number from its message.
      zh: 每次选举都开始一个带编号的时期，称为任期。n1 开始了任期 1。其他成员还在任期 0，它们会从 n1 的消息中得知新的编号。
    expect: ["1: term=1", "2: term=0", "3: term=0"]
  - question:
      en: n1 has its own vote. How many more does it need?
      zh: n1 已经有自己的一票。它还需要几票？
    correct: {en: One, zh: 一票}
    incorrect:
      - {en: Two, zh: 两票}
      - {en: None, zh: 不需要}
    explanation:
      en: A majority of three is two, and n1 has voted for itself.
      zh: 三个中的多数是两个，而它已经投给了自己。
    do: quietly deliver 1->2
    caption:
      en: n2 enters term 1. Each member has one vote in each term. n2 grants its vote to n1 and restarts its timer.
      zh: n2 进入任期 1。每个成员在每个任期有一票。n2 把票投给 n1，并重新计时。
    expect: "2: term=1 vote=1 timer=0"
  - do: quietly deliver 2->1
    introduces: no-op
    caption:
      en: With two of three votes, n1 becomes leader. It adds an empty entry, a no-op, to its log, and sends the others a copy. The mark t1 is the term of the entry.
      zh: n1 获得三票中的两票，成为领导者。它在日志中加入一个空的条目，称为空操作，并把副本发给其他成员。标记 t1 是该条目的任期。
    expect: "1: leader term=1 last=1"
    because: no-op entry
    difference:
      en: The summary of Raft in figure 2 of the paper has no such entry. It comes from section 8.
      zh: 论文图 2 的 Raft 概要中没有这种条目，它出自第 8 节。
  - do: quietly settle
    caption:
      en: All messages arrive. n2 and n3 now know that n1 is the leader of term 1.
      zh: 所有消息都已到达。n2 和 n3 现在知道 n1 是任期 1 的领导者。
    expect: ["2: leader=1", "3: leader=1"]
  - chapter: {en: Heartbeats, zh: 心跳}
    do: quietly go 5 ticks
    caption:
      en: The timers of the followers keep running. Well before they expire, the leader sends each follower a heartbeat (♥), a message that shows that it still works.
      zh: 跟随者的计时器继续计时。远在它们到期之前，领导者就向每个跟随者发送心跳（♥），这条消息表明它仍在工作。
    expect: ["1: sent=2", "2: timer=5", "3: timer=5"]
    because: heartbeats
    difference:
      en: In the paper, a heartbeat is a request to append no entries. Tercet, like etcd, has a separate heartbeat message.
      zh: 在论文中，心跳是不带条目的追加请求。Tercet 和 etcd 一样使用单独的心跳消息。
  - quiet: true
    do: [deliver 1->2, deliver 1->3]
    caption:
      en: The followers respond, and their rings are empty again, because each heartbeat restarts the timer. As long as heartbeats arrive, no member starts an election.
      zh: 跟随者作出响应。因为每次心跳都让计时器重新计时，它们的圆环又空了。只要心跳不断到达，就没有成员发起选举。
    expect: ["2: timer=0", "3: timer=0"]
    because: timer reset by the leader
  - chapter: {en: Leader failure, zh: 领导者故障}
    do: [quietly go 2 ticks, crash 1]
    caption:
      en: The leader crashes. n2 and n3 are not notified.
      zh: 领导者崩溃。n2 和 n3 不会收到通知。
  - do: quietly go 8 ticks
    caption:
      en: No heartbeat arrives, and the rings keep filling. This time, n3 has the shorter timeout. To the followers, a slow leader would look the same.
      zh: 没有心跳到达，圆环越来越满。这次 n3 的超时更短。在跟随者看来，领导者只是变慢时情况也一样。
    expect: ["2: timer=10", "3: timer=10"]
  - question:
      en: Which term will the next leader have?
      zh: 下一个领导者会在哪个任期？
    correct: {en: "2", zh: "2"}
    incorrect:
      - en: 1, because it replaces n1
        zh: 1，因为它接替 n1
      - en: None until n1 restarts
        zh: 没有，要等 n1 回来
    explanation:
      en: Every election starts a new term, so members can distinguish a stale leader from the current one by its term.
      zh: 每次选举都开始一个新任期，因此成员可以根据任期区分过期的领导者和当前的领导者。
    do: quietly go 1 tick
    caption:
      en: The timeout of n3 expires, so it becomes a candidate in term 2.
      zh: n3 的超时到期，于是它成为任期 2 的候选人。
    expect: ["3: candidate term=2", "2: follower term=1"]
    because: [election timeout, new term for each election]
  - do: quietly settle
    caption:
      en: n2 has a new vote in the new term, and grants it to n3. Two of three votes elect n3, which adds its own no-op.
      zh: n2 在新任期有新的一票，并把它投给 n3。n3 以三票中的两票当选，并加入自己的空操作。
    expect: ["3: leader term=2", "2: vote=3"]
  - chapter: {en: n1 returns, zh: n1 恢复}
    do: quietly restart 1
    caption:
      en: n1 restarts as a follower. It is still in term 1, and knows nothing of the second election. It has kept its entry, but must learn again that it is committed.
      zh: n1 以跟随者身份重启。它还在任期 1，对第二次选举一无所知。它的条目还在，但需要重新得知该条目已提交。
    expect: "1: follower term=1 leader=0"
  - quiet: true
    do: [go 5 ticks, settle]
    caption:
      en: A heartbeat from term 2 reaches n1 before its timeout expires. n1 adopts the higher term, follows n3, and receives the entry that it has missed.
      zh: n1 的超时到期之前，一个来自任期 2 的心跳到达。n1 采用这个更高的任期，跟随 n3，并收到它错过的条目。
    expect: "1: follower term=2 leader=3 commit=2"
exercises:
  - en: When n1 has just become a candidate, let the election timeout of n2 expire too. Which candidate wins?
    zh: 在 n1 刚成为候选人时，让 n2 也选举超时。哪个候选人会当选？
  - en: Isolate the leader instead of crashing it. Can there be two leaders at the same time? In the same term?
    zh: 不让领导者崩溃，而是隔离它。可能同时有两个领导者吗？可能在同一任期吗？
  - en: What would happen if all election timeouts were equal? The next lesson shows the answer.
    zh: 如果所有选举超时都相同会怎样？下一课会演示。
notes:
  en: Ask how the cluster detects a failed leader. It only has timeouts, which can be wrong. Raft must stay safe when they are.
  zh: 提问：集群如何检测领导者故障？只能靠超时，而超时可能误判。Raft 必须在误判时仍然安全。
