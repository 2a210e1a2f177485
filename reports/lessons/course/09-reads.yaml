title:
  en: Stale reads and ReadIndex
  zh: 过期读与 ReadIndex
about:
  en: A read needs no log entry, but the leader must confirm that it is still the leader.
  zh: 读请求不需要日志条目，但领导者必须确认自己仍是领导者。
source: Raft 8; thesis 6.4
stages:
  - chapter: {en: ReadIndex, zh: ReadIndex}
    do: |
      cluster 1 2 3 pre_vote=no check_quorum=no
      quietly campaign 1
      quietly settle
      quietly propose 1 x=1
      quietly settle
      read 1 9
    caption:
      en: A client reads x. The leader appends nothing. It records its commitIndex, 2, as the read index and sends a new round of heartbeats.
      zh: 客户端读取 x。领导者不追加任何条目。它把自己的 commitIndex（2）记为读索引，并发送新一轮心跳。
    expect: "1: last=2 sent=2"
    because: ReadIndex quorum check
    difference:
      en: Section 8 of the paper only outlines this. The steps and the read index come from thesis 6.4. Tercet numbers the rounds to recognize responses to older heartbeats.
      zh: 论文第 8 节只给出概要。具体步骤和读索引出自博士论文 6.4 节。Tercet 给各轮心跳编号，以识别对更早心跳的响应。
  - question:
      en: Which heartbeat responses confirm that n1 is still the leader for this read?
      zh: 对这次读请求而言，哪些心跳响应能证明 n1 仍是领导者？
    correct: {en: Those to heartbeats sent after the read arrived, zh: 对读请求到达之后发出的心跳的响应}
    incorrect:
      - {en: Any that arrive after the read, zh: 在读请求之后到达的任何响应}
      - {en: Any from the current term, zh: 当前任期的任何响应}
    explanation:
      en: A response can be delayed. Its sender may have elected another leader since then, before the read started.
      zh: 响应可能被延迟。它的发送者可能在那之后、读请求开始之前已经选出了另一个领导者。
    do: |
      quietly deliver 1->2
      deliver 2->1
      quietly settle
    caption:
      en: With n2, a majority has confirmed the round. n1 waits until it has applied the log up to the read index, and returns x=1.
      zh: 加上 n2，多数派已确认这一轮。n1 等到日志应用到读索引，然后返回 x=1。
    expect: "1: last=2 commit=2"
  - chapter: {en: A stale leader, zh: 过期的领导者}
    do: cut 1 | 2 3
    caption:
      en: Now a partition isolates n1, which does not notice.
      zh: 现在网络分区隔离了 n1，而它没有察觉。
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
    because: ReadIndex quorum check
  - chapter: {en: Without the check, zh: 不做确认}
    do: |
      quietly without ReadIndex quorum check
      read 1 2
    caption:
      en: With the rule disabled, n1 immediately returns x=1. But x=2 was committed before the read started, so this stale read violates linearizability.
      zh: 禁用规则后，n1 立即返回 x=1。但 x=2 在读请求开始之前就已提交，这次过期读违反了线性一致性。
    expect: "broken: read linearizability: member"
    because: ReadIndex quorum check
  - chapter: {en: A new leader, zh: 新领导者}
    quiet: true
    do: |
      cluster 1 2 3 pre_vote=no check_quorum=no
      campaign 1
      settle
      propose 1 x=1
      deliver 1->2
      deliver 2->1
      lose
      crash 1
      campaign 2
      deliver 2->3
      deliver 3->2
    caption:
      en: In a new run, n1 commits x=1, responds to the client, and crashes before it sends leaderCommit. n2 has just been elected. It stores the entry, but its commitIndex is still 1.
      zh: 在新的一次运行中，n1 提交 x=1 并响应了客户端，但还没发出 leaderCommit 就崩溃了。n2 刚刚当选。它保存着该条目，但 commitIndex 仍是 1。
    expect: "2: leader last=3 commit=1"
  - question:
      en: A read arrives at n2. May it use 1 as the read index?
      zh: 一个读请求到达 n2。它可以用 1 作为读索引吗？
    correct: {en: "No, it must first commit an entry from its own term", zh: 不可以，它必须先提交一个本任期的条目}
    incorrect:
      - {en: "Yes, once a majority confirms its leadership", zh: 可以，只要多数派确认了它的领导权}
      - {en: "Yes, a leader has all committed entries", zh: 可以，领导者拥有所有已提交的条目}
    explanation:
      en: A new leader has all committed entries but does not know which ones they are. A read at index 1 would miss the acknowledged write.
      zh: 新领导者拥有所有已提交的条目，却不知道是哪些。在索引 1 读取会漏掉已确认的写入。
    do: |
      read 2 3
      quietly settle
    caption:
      en: n2 holds the read until its no-op is committed. It then confirms its leadership and serves the read at index 3, which includes x=1.
      zh: n2 暂缓该读请求，直到它的空操作条目提交。然后它确认领导权，在索引 3 处理读请求，结果包含 x=1。
    expect: "2: leader commit=3"
    because: current-term commit before reads
exercises:
  - en: After n2 is elected, read x from n3. Which member does it contact?
    zh: 在 n2 当选之后从 n3 读取 x。它会联系哪个成员？
  - en: Several reads arrive while a round is in flight. Which of them can share a round?
    zh: 一轮心跳尚未完成时又到达了几个读请求。其中哪些可以共用一轮？
notes:
  en: This guarantee is called linearizability. Operations appear to execute one at a time, in an order consistent with real time.
  zh: 这种保证称为线性一致性：所有操作看起来逐个执行，且顺序与真实时间一致。
