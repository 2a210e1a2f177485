title:
  en: Membership changes
  zh: 成员变更
about:
  en: A running cluster changes one member at a time, or several with joint consensus.
  zh: 运行中的集群可以一次变更一个成员，或通过联合共识一次变更多个。
source: thesis 4.1, 4.2; Raft 6, figure 10
stages:
  - chapter: {en: Disjoint majorities, zh: 不相交的多数派}
    do: |
      cluster 1 2 3 bootstrap=yes
      quietly campaign 1
      quietly settle
      quietly join 4 5
    caption:
      en: The cluster is about to grow from three members to five. n4 and n5 are running but are not part of the configuration yet.
      zh: 集群即将从三个成员扩大到五个。n4 和 n5 已经启动，但还不在配置中。
  - question:
      en: Could every member switch directly to the configuration of five, as soon as it learns of it?
      zh: 每个成员能否一得知五成员配置就直接切换过去？
    correct:
      en: No. n1 and n2 could act as two of three, while n3, n4 and n5 act as three of five
      zh: 不能。n1 和 n2 可能构成三个中的两个，同时 n3、n4、n5 构成五个中的三个
    incorrect:
      - en: Yes, if the leader sends it quickly
        zh: 能，只要领导者发得够快
      - en: Yes, any two majorities overlap
        zh: 能，任意两个多数派都有交集
    explanation:
      en: Majorities of different configurations need not overlap. These two have no member in common, so they could elect two leaders in one term.
      zh: 不同配置的多数派不一定有交集。这两个多数派没有共同成员，因此可能在同一任期选出两个领导者。
    caption:
      en: Adding or removing a single voter avoids the problem. Two of the three old voters and three of the four new ones always overlap, because there are only four members.
      zh: 一次只增加或移除一个投票成员就能避免这个问题。三个旧成员中的两个与四个新成员中的三个必有交集，因为总共只有四个成员。
  - chapter: {en: One at a time, zh: 一次一个}
    do: |
      change 1 ~4
      quietly settle
      quietly tick 1
      quietly settle
    caption:
      en: A configuration change is a log entry. n4 first joins as a learner, which the paper calls a non-voting member. It receives the log but counts toward no majority, so it cannot delay commits while it catches up.
      zh: 配置变更是一个日志条目。n4 先作为学习者加入，论文称之为无投票权成员。它接收日志但不计入任何多数派，因此追赶期间不会拖慢提交。
    expect: "4: commit=3"
  - do: change 1 +4
    caption:
      en: n4 has caught up, and the leader appends an entry that makes it a voter. In the paper and the thesis, a member uses the latest configuration in its log, committed or not. If that entry is truncated, it returns to the previous configuration.
      zh: n4 已追上进度，领导者追加一个条目使它成为投票成员。在论文和博士论文中，成员总是使用日志中最新的配置，无论是否已提交。如果该条目被截断，就退回到前一个配置。
    expect: "1: last=4 commit=3"
    difference:
      en: Tercet follows etcd, where a configuration takes effect only when its entry is applied. Here, two of three voters commit this entry; the thesis requires three of four. The lab uses the rule of the thesis.
      zh: Tercet 沿用 etcd 的规则：配置在其条目被应用时才生效。这里三个投票成员中的两个即可提交该条目，而博士论文要求四个中的三个。实验采用博士论文的规则。
  - question:
      en: That entry is not committed yet. May the leader already append the change that adds n5?
      zh: 该条目还没有提交。领导者现在可以追加增加 n5 的变更吗？
    correct: {en: "No, the previous change must be committed first", zh: 不可以，前一个变更必须先提交}
    incorrect:
      - {en: "Yes, it also adds only one voter", zh: 可以，它也只增加一个投票成员}
      - {en: "Yes, if n5 has caught up", zh: 可以，只要 n5 已追上进度}
    explanation:
      en: With two changes in progress, some members could use three voters and others five, whose majorities can be disjoint.
      zh: 两个变更同时进行时，一些成员可能使用三成员配置，另一些使用五成员配置，两者的多数派可能不相交。
    do: change 1 +5
    caption:
      en: The leader rejects the second change. A new leader also rejects changes until it has committed an entry from its own term. Otherwise, an uncommitted change of an earlier leader could still compete with its own.
      zh: 领导者拒绝第二个变更。新领导者在提交本任期的条目之前同样拒绝变更，否则之前领导者未提交的变更仍可能与它的变更竞争。
    expect: |
      rejected: conf/pending
      1: last=4
    because: one membership change at a time
    difference:
      en: The rule for new leaders is not in the thesis. Its author added it in a correction in 2015.
      zh: 针对新领导者的这条规则不在博士论文中，是作者在 2015 年的勘误中补充的。
  - do: |
      quietly settle
      quietly tick 1
      quietly settle
    caption:
      en: The change is committed. The cluster has four voters, and the next change may start.
      zh: 变更已提交。集群现在有四个投票成员，可以开始下一个变更。
    expect: "4: commit=4"
  - chapter: {en: Joint consensus, zh: 联合共识}
    do: |
      quietly join 6
      quietly change 1 ~5 ~6
      quietly settle
      quietly tick 1
      quietly settle
      quietly tick 1
      quietly settle
      change 1 +5 +6 -2 -3
    caption:
      en: Now n5 and n6 replace n2 and n3 in a single change. n1, n2 and n3 are a majority of the old voters, and n4, n5 and n6 are a disjoint majority of the new ones.
      zh: 现在 n5 和 n6 要同时取代 n2 和 n3。n1、n2、n3 是旧配置的多数派，n4、n5、n6 是与之不相交的新配置的多数派。
  - do: |
      quietly cut 1 | 5 6
      quietly settle
    caption:
      en: The cluster therefore passes through a joint configuration, in which elections and commits need a majority of the old voters and one of the new voters. Entry 7 would leave it, but cannot reach n5 and n6. Four of six members store it, yet it is not committed, because only two are new voters.
      zh: 因此集群先进入联合配置。选举和提交都需要旧配置的多数派和新配置的多数派。条目 7 用于离开联合配置，但无法到达 n5 和 n6。六个成员中有四个保存了它，却仍未提交，因为其中只有两个属于新配置。
    expect: ["1: last=7 commit=6", "2: last=7", "3: last=7", "4: last=7"]
    because: joint quorum
    difference:
      en: In the paper, the first entry needs both majorities, and the second only the new one. Tercet switches at apply time, so the first needs only the old majority, and the second needs both.
      zh: 在论文中，第一个条目需要两个多数派，第二个只需要新配置的多数派。Tercet 在应用时才切换，所以第一个只需要旧配置的多数派，第二个需要两个。
  - do: |
      quietly heal
      quietly tick 1 2
      quietly settle
    caption:
      en: The links work again, and entry 7 is committed. From now on, only the new voters count, and n2 and n3 can be shut down.
      zh: 链路恢复，条目 7 已提交。此后只有新配置的投票成员参与计数，n2 和 n3 可以关闭。
    expect: "1: leader commit=7"
exercises:
  - en: A leader removes itself. Why must it keep leading until that change is committed, and why must it not count its own copy? See thesis 4.2.2.
    zh: 领导者移除自己。为什么它必须继续领导直到该变更提交？为什么不能把自己的副本计算在内？参见博士论文 4.2.2。
  - en: A removed member receives no heartbeats and starts elections. How can the others avoid being disrupted? See thesis 4.2.3.
    zh: 被移除的成员收不到心跳，于是发起选举。其他成员怎样避免受到干扰？参见博士论文 4.2.3。
notes:
  en: The paper describes only joint consensus. Single-server changes come from the thesis. Lesson 20 shows a bug in joint consensus.
  zh: 论文只描述了联合共识，单成员变更出自博士论文。第 20 课演示联合共识中的一个缺陷。
