title:
  en: Membership changes
  zh: 成员变更
about:
  en: A running cluster changes one member at a time, or several with joint consensus.
  zh: 运行中的集群可以一次变更一个成员，或通过联合共识一次变更多个。
source: Raft 6; thesis 4
stages:
  - chapter: {en: One at a time, zh: 一次一个}
    do: |
      cluster 1 2 3 bootstrap=yes
      quietly campaign 1
      quietly settle
      join 4
    caption:
      en: n4 is about to join. It is running but is not part of the configuration yet.
      zh: n4 即将加入。它已经启动，但还不在配置中。
  - question:
      en: Could we simply send the new configuration to each member in turn?
      zh: 能否直接把新配置逐个发给每个成员？
    correct:
      en: No. For a while, some members would require two of three votes and others three of four
      zh: 不能。有一段时间，一些成员要求三票中的两票，另一些要求四票中的三票
    incorrect:
      - en: Yes, if the leader sends it quickly
        zh: 能，只要领导者发得够快
      - en: Yes, any member can send it
        zh: 任何成员都可以
    explanation:
      en: Members with different configurations can form disjoint majorities. A configuration change is therefore a log entry, and it takes effect when it is applied.
      zh: 配置不同的成员可能形成不相交的多数派。因此配置变更本身是一个日志条目，在应用时生效。
    do: |
      change 1 ~4
      quietly settle
      quietly tick 1
      quietly settle
    caption:
      en: n4 first joins as a learner. It receives the log but does not vote, so it cannot delay commits while it catches up.
      zh: n4 先作为学习者加入。它接收日志但不投票，因此追赶期间不会拖慢提交。
    expect: "4: commit=3"
  - do: |
      change 1 +4
      quietly settle
      quietly tick 1
      quietly settle
    caption:
      en: n4 has caught up and is promoted to voter. Adding one voter is safe, because two of three and three of four always overlap.
      zh: n4 已追上进度，被提升为投票成员。增加一个投票成员是安全的，因为三个中的两个与四个中的三个必有交集。
    expect: "4: commit=4"
  - chapter: {en: Joint consensus, zh: 联合共识}
    do: |
      join 5 6
      quietly change 1 ~5 ~6
      quietly settle
      quietly tick 1
      quietly settle
      quietly tick 1
      quietly settle
      change 1 +5 +6 -2 -3
    caption:
      en: Now n5 and n6 replace n2 and n3 in a single change. The old and new majorities might not overlap.
      zh: 现在 n5 和 n6 要同时取代 n2 和 n3。这时新旧多数派可能没有交集。
  - do: |
      quietly deliver 1->2
      quietly deliver 1->3
      quietly deliver 1->4
      quietly deliver 2->1
      quietly deliver 3->1
    caption:
      en: The cluster therefore passes through a joint configuration. Elections and commits need a majority of the old voters and a majority of the new voters.
      zh: 因此集群先进入联合配置。选举和提交都需要旧配置的多数派和新配置的多数派。
  - do: |
      quietly settle
      quietly tick 1
      quietly settle
    caption:
      en: When both majorities have accepted the change, the leader appends a second entry to leave the joint configuration. From then on, only the new voters count.
      zh: 两个多数派都接受变更后，领导者追加第二个条目以离开联合配置。此后只有新配置的投票成员参与计数。
    expect: "1: leader"
exercises:
  - en: Remove the leader itself. When does it step down, and which member succeeds it?
    zh: 移除领导者自己。之后谁领导？它什么时候退位？
notes:
  en: The algorithm for single-server changes was published with a bug that was found a year later. The last lesson shows a related bug.
  zh: 单成员变更算法发表时有一个缺陷，一年后才被发现。最后一课演示一个相关的缺陷。
