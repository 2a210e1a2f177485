title:
  en: Stale reads and ReadIndex
  zh: 过期读与 ReadIndex
about:
  en: A read needs no log entry, but the leader must confirm that it is still the leader.
  zh: 读请求不需要日志条目，但领导者必须确认自己仍是领导者。
source: Raft 8; thesis 6.4
stages:
  - chapter: {en: A stale leader, zh: 过期的领导者}
    do: |
      cluster 1 2 3 pre_vote=no check_quorum=no
      quietly campaign 1
      quietly settle
      quietly propose 1 x=1
      quietly settle
      cut 1 | 2 3
    caption:
      en: n1 is the leader, and x is 1. Then a partition isolates n1, which does not notice.
      zh: n1 是领导者，x 为 1。随后网络分区隔离了 n1，而它没有察觉。
  - do: |
      quietly campaign 2
      quietly settle
      quietly propose 2 x=2
      quietly settle
    caption:
      en: The others elect n2, which commits x=2. n1 still considers itself the leader in term 1.
      zh: 其他成员选出 n2，它写入并提交了 x=2。n1 仍然以为自己是任期 1 的领导者。
    expect: |
      1: leader term=1
      2: leader term=2 commit=4
  - question:
      en: A client reads x from n1. What should n1 return?
      zh: 客户端从 n1 读取 x。n1 应该返回什么？
    correct:
      en: Nothing until a majority confirms its leadership
      zh: 在多数派确认其领导权之前不返回结果
    incorrect:
      - en: 1, because it is the leader
        zh: 1，毕竟它是领导者
      - en: 2
        zh: "2"
    explanation:
      en: n1 cannot know about x=2. It can only detect that its state may be stale.
      zh: n1 不可能知道 x=2，它只能发现自己的状态可能已过期。
    do: |
      read 1 1
      quietly settle
    caption:
      en: With ReadIndex, n1 records its commitIndex and sends heartbeats to confirm its leadership. No follower responds, so the read blocks instead of returning stale data.
      zh: 按照 ReadIndex，n1 记录自己的 commitIndex，并发送心跳确认领导权。没有跟随者响应，所以读请求被阻塞，而不会返回过期数据。
    expect: "1: commit=2"
  - chapter: {en: Without ReadIndex, zh: 不使用 ReadIndex}
    do: |
      quietly without ReadIndex quorum check
      read 1 2
    caption:
      en: With the rule disabled, n1 immediately returns x=1. But x=2 was committed before the read started, so this stale read violates linearizability.
      zh: 禁用规则后，n1 立即返回 x=1。但 x=2 在读请求开始之前就已提交，这次过期读违反了线性一致性。
    expect: "broken: read linearizability: node"
exercises:
  - en: At the third step, read x from n3. Which member does it contact?
    zh: 在第三步从 n3 读取 x。它会联系哪个成员？
  - en: Why must a new leader commit an entry from its own term before it serves reads?
    zh: 为什么新领导者必须先提交一个本任期的条目，才能处理读请求？
notes:
  en: This guarantee is called linearizability. Operations appear to execute one at a time, in an order consistent with real time.
  zh: 这种保证称为线性一致性：所有操作看起来逐个执行，且顺序与真实时间一致。
