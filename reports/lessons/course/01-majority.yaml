title:
  en: Why three servers?
  zh: 为什么要三台服务器？
about:
  en: One server can lose your data. Three servers keep it, and keep working, when one of them crashes.
  zh: 一台服务器可能丢失数据。三台服务器在其中一台崩溃时仍能保住数据并继续工作。
source: Raft 2; 5.1
hides: [role, timer, term, vote, messages, no-op, index, steps, commit, applied]
stages:
  - chapter: {en: One server, zh: 一台服务器}
    quiet: true
    do: [cluster 1 pre_vote=no check_quorum=no, campaign 1]
    caption:
      en: n1 is a server, a computer that stores data. The client is a program that wants its data stored.
      zh: n1 是一台服务器，也就是保存数据的计算机。客户端是一个想要保存数据的程序。
  - do: quietly propose 1 x=1
    caption:
      en: The client sends n1 a request to set x to 1. Such a request is a write. n1 adds it to its log, the list of writes below, and confirms it to the client.
      zh: 客户端请求 n1 把 x 设为 1，这种请求叫作写入。n1 把它加入日志，也就是下方的写入列表，然后向客户端确认。
    expect: "1: commit=2"
  - do: crash 1
    caption:
      en: n1 crashes. The client can neither write nor get its data back. If the disk is broken, x=1 is gone forever. One server is not enough.
      zh: n1 崩溃了。客户端既不能写入，也取不回数据。如果磁盘损坏，x=1 就永远丢失了。一台服务器是不够的。
  - chapter: {en: Three copies, zh: 三个副本}
    do: cluster 1 2 3 pre_vote=no check_quorum=no
    caption:
      en: Start again with three servers, each with a copy of the log. They are the members of a cluster. Raft is the method by which they keep their copies equal.
      zh: 改用三台服务器重新开始，每台保存一份日志副本。它们是一个集群的成员。Raft 就是让这些副本保持一致的方法。
  - introduces: role
    quiet: true
    do: [campaign 1, settle]
    caption:
      en: The members choose one leader, which decides the order of the writes. The others are its followers. The next lesson shows how they choose.
      zh: 成员们选出一个领导者，由它决定写入的顺序。其他成员是它的跟随者。下一课会演示如何选出领导者。
    expect: "1: leader"
  - do: quietly propose 1 x=1
    caption:
      en: The client writes x=1. The leader adds it to its log and sends a copy to each follower. One copy is not safe, so the box in the log is dashed and the client must wait.
      zh: 客户端写入 x=1。领导者把它加入日志，并给每个跟随者发送一个副本。只有一个副本并不安全，所以日志中的格子是虚线框，客户端必须等待。
    expect: "1: last=2 commit=1"
    because: majority for commit
  - do: quietly deliver 1->2
    caption:
      en: n2 stores its copy and reports that to the leader. The copy for n3 is still on its way.
      zh: n2 保存了副本，并向领导者报告。发给 n3 的副本还在路上。
    expect: ["2: last=2 sent=1", "3: last=1"]
  - question:
      en: n3 does not have x=1 yet. When should the leader confirm the write to the client?
      zh: n3 还没有 x=1。领导者应该在什么时候向客户端确认写入？
    correct: {en: As soon as it knows that n2 has a copy, zh: 一得知 n2 有了副本就确认}
    incorrect:
      - {en: When every member has a copy, zh: 等所有成员都有副本}
      - {en: It did not need to wait at all, zh: 根本不需要等待}
    explanation:
      en: Two copies survive the loss of one server. If the leader waited for all three, a single crash would stop all writes.
      zh: 有两个副本，失去一台服务器也不会丢数据。如果领导者等待全部三个，一次崩溃就会让所有写入停止。
    do: quietly deliver 2->1
    caption:
      en: Two of the three members have x=1. That is a majority, which means more than half. The leader confirms the write.
      zh: 三个成员中有两个保存了 x=1。这就是多数派，即超过一半的成员。领导者确认这次写入。
    expect: "1: commit=2"
  - caption:
      en: The write is now committed, which means that the cluster will never undo it. A member fills the box when it knows this. For now, only the leader knows.
      zh: 这次写入现在已提交，意思是集群永远不会撤销它。成员得知这一点后会把格子填满。目前只有领导者知道。
    expect: "2: commit=1"
  - chapter: {en: One crash, zh: 一个成员崩溃}
    do: [quietly lose, crash 1]
    caption:
      en: n1 crashes, just as the single server did. The copy for n3 never arrives.
      zh: 和之前那台单独的服务器一样，n1 崩溃了。发给 n3 的副本没能到达。
    expect: "3: last=1"
  - question:
      en: Is x=1 lost?
      zh: x=1 丢失了吗？
    correct:
      en: No, one of the two remaining members must have it
      zh: 没有，剩下的两个里一定有一个有它
    incorrect:
      - en: Yes, it was stored on the leader
        zh: 丢了，因为它在领导者那里
      - en: It depends on which members remain
        zh: 取决于剩下哪些成员
    explanation:
      en: x=1 was stored on a majority, and the two remaining members are also a majority. Any two majorities share at least one member. Most of Raft builds on this fact.
      zh: x=1 保存在一个多数派上，剩下的两个成员也是多数派。任意两个多数派至少有一个共同成员。Raft 的大部分内容都以此为基础。
    quiet: true
    do: [campaign 2, settle]
    caption:
      en: n2 and n3 choose n2 as their new leader, and it copies x=1 to n3. This time, the data has survived the crash.
      zh: n2 和 n3 选出 n2 作为新的领导者，它把 x=1 复制给 n3。这一次，数据在崩溃后保留了下来。
    expect: ["2: leader", "3: commit=3"]
  - quiet: true
    do: [propose 2 x=2, settle]
    caption:
      en: The client turns to n2 and writes x=2. n2 and n3 are still a majority, and the write is committed.
      zh: 客户端转向 n2，写入 x=2。n2 和 n3 仍是多数派，这次写入得以提交。
    expect: "2: commit=4"
  - chapter: {en: Two crashes, zh: 两个成员崩溃}
    do: crash 3
    caption:
      en: Now n3 crashes too. Only n2 is left.
      zh: 现在 n3 也崩溃了，只剩下 n2。
  - quiet: true
    do: [propose 2 x=3, settle]
    caption:
      en: The client writes x=3. One of three is not a majority, so the write is not committed, and the client waits.
      zh: 客户端写入 x=3。三个中的一个不是多数派，所以这次写入无法提交，客户端只能等待。
    expect: "2: last=5 commit=4"
    because: majority for commit
  - question:
      en: n2 still works. Why does it not continue alone?
      zh: n2 仍能工作。它为什么不独自继续？
    correct:
      en: For all it knows, the other two are running and committing other writes
      zh: 在它看来，另外两个成员可能仍在运行，并且正在提交别的写入
    incorrect:
      - {en: One server would be too slow, zh: 一台服务器太慢}
      - {en: It has no free disk space, zh: 它没有剩余磁盘空间}
    explanation:
      en: To n2, two crashes look the same as a broken network cable. If both sides of a broken network continued, their logs would disagree. At most one side can have a majority.
      zh: 对 n2 来说，两个成员崩溃和网线断开看起来一样。如果网络断开后两侧都继续工作，日志就会出现分歧。而最多只有一侧拥有多数派。
    quiet: true
    do: [restart 3, go 1 tick, settle]
    caption:
      en: n2 waits for a majority. Now n3 restarts, with the log that it has kept on its disk.
      zh: n2 等待多数派。现在 n3 重启了，它的日志还保存在磁盘上。
    expect: "3: last=4"
    because: persistent log
  - quiet: true
    do: [go 1 tick, settle]
    caption:
      en: n2 copies x=3 to n3 and confirms the write. A cluster works as long as a majority works. Three members tolerate one crash, and five tolerate two.
      zh: n2 把 x=3 复制给 n3，并确认写入。只要多数派正常，集群就能工作。三个成员能容忍一个崩溃，五个能容忍两个。
    expect: "2: leader commit=5"
exercises:
  - en: How many crashes do four members tolerate? Why do clusters usually have three or five members, not four?
    zh: 四个成员能容忍几个崩溃？为什么集群通常有三个或五个成员，而不是四个？
  - en: At the last step, click n1 and restart it. How does it get the writes that it has missed?
    zh: 在最后一步点击 n1 并重启它。它怎样得到错过的写入？
notes:
  en: Take a show of hands on the first question. Most students answer "all three", and the next stage motivates the whole course.
  zh: 第一个问题让大家举手回答。多数人会说“三个都要”，而接下来的一幕正是整门课的理由。
