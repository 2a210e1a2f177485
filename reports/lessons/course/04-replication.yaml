title:
  en: Log replication
  zh: 日志复制
about:
  en: How a write is replicated and committed, and how followers learn the commit index.
  zh: 写入如何被复制和提交，跟随者又如何得知提交索引。
source: Raft 5.3
hides: [index, steps, commit, applied]
stages:
  - chapter: {en: One write, zh: 一次写入}
    introduces: [index, steps]
    do: |
      cluster 1 2 3 pre_vote=no check_quorum=no
      quietly campaign 1
      quietly settle
      quietly propose 1 x=1
    caption:
      en: A client sends x=1 to the leader, which appends it to its log. The position of an entry is its index, here 2. The copies for the followers are now labeled "append 2". A dashed entry is not yet known to be committed.
      zh: 客户端把 x=1 发给领导者，领导者把它追加到日志。条目的位置称为索引，这里是 2。发给跟随者的副本现在标为“追加 2”。虚线框表示还不知道该条目是否已提交。
  - introduces: commit
    caption:
      en: Each member remembers the highest index that it knows to be committed. This is its commitIndex, shown as "commit 1" next to its log. In messages, the leader's value is called leaderCommit.
      zh: 每个成员都记录自己所知已提交的最高索引。这就是它的 commitIndex，在日志旁边显示为“提交 1”。在消息中，领导者的这个值称为 leaderCommit。
    expect: ["1: commit=1", "2: commit=1", "3: commit=1"]
  - do: deliver 1->2
    caption:
      en: The message AppendEntries carries the new entry, and identifies the preceding one by prevLogIndex and prevLogTerm. n2 finds that entry in its log, and appends the new one.
      zh: AppendEntries 消息携带新条目，并用 prevLogIndex 和 prevLogTerm 标识前一个条目。n2 在日志中找到了那个条目，并追加新条目。
    expect: "2: last=2"
  - caption:
      en: n2 acknowledges the entry ("ack 2"). The leader keeps two numbers for each follower. nextIndex is the next entry to send to it, and matchIndex is the last entry that it has acknowledged.
      zh: n2 确认该条目（“确认 2”）。领导者为每个跟随者记录两个数。nextIndex 是下一个要发给它的条目，matchIndex 是它已确认的最后一个条目。
  - introduces: applied
    do: deliver 2->1
    caption:
      en: n2 has written entry 2 to its disk and acknowledged it. With two of three copies, the leader commits the entry. It then applies it (✓), which sets x to 1, and responds to the client.
      zh: n2 已把条目 2 写入磁盘并发出确认。有了三个副本中的两个，领导者提交该条目。随后它应用该条目（✓），也就是把 x 设为 1，并响应客户端。
    expect: "1: commit=2"
  - question:
      en: Does n2 already know that entry 2 is committed?
      zh: n2 已经知道条目 2 提交了吗？
    correct:
      en: No, the leader must notify it
      zh: 不知道，需要领导者通知它
    incorrect:
      - en: Yes, it stores the entry
        zh: 知道，它自己就有这个条目
      - en: Yes, it has acknowledged the entry
        zh: 知道，它已经确认过了
    explanation:
      en: n2 does not know which other members store the entry. Only the leader counts replicas.
      zh: n2 不知道还有哪些成员保存了该条目。只有领导者统计副本数。
    do: deliver 1->2
    caption:
      en: The leader's next message carries its commitIndex as leaderCommit, so n2 commits and applies the entry too.
      zh: 领导者的下一条消息通过 leaderCommit 携带它的 commitIndex，于是 n2 也提交并应用该条目。
    expect: "2: commit=2"
    because: commit from leaderCommit
    difference:
      en: In figure 2, that message is an AppendEntries, and the follower limits leaderCommit to the last entry that it covers. Tercet sends a separate heartbeat immediately, and the leader limits the value to the follower's matchIndex.
      zh: 在图 2 中，这条消息是 AppendEntries，由跟随者把 leaderCommit 限制在该消息覆盖的最后一个条目。Tercet 立即发送单独的心跳，由领导者把该值限制在跟随者的 matchIndex。
  - do: quietly settle
    caption:
      en: n3 goes through the same steps a little later. The client did not have to wait for it.
      zh: n3 稍后经历同样的步骤。客户端不必等它。
    expect: "3: commit=2"
  - chapter: {en: A lagging follower, zh: 落后的跟随者}
    do: crash 3
    caption:
      en: n3 crashes. n1 and n2 are still a majority.
      zh: n3 崩溃。n1 和 n2 仍是多数派。
  - quiet: true
    do: [propose 1 x=2, settle, propose 1 x=3, settle]
    caption:
      en: Two more writes commit without n3.
      zh: 另外两次写入在没有 n3 的情况下提交。
    expect: "1: commit=4"
  - question:
      en: n3 is missing two entries. When it restarts, which party brings it up to date?
      zh: n3 重启后缺少两个条目。由谁负责补齐？
    correct: {en: The leader, zh: 领导者}
    incorrect:
      - {en: The client that wrote them, zh: 写入它们的客户端}
      - {en: n3 copies them from n2, zh: n3 从 n2 复制}
    explanation:
      en: Entries flow only from the leader to the followers. The leader retries until the logs match.
      zh: 日志条目只从领导者流向跟随者。领导者不断重试直到日志一致。
    do: restart 3
    caption:
      en: n3 restarts with the two entries on its disk, and waits for the leader.
      zh: n3 带着磁盘上的两个条目重启，等待领导者。
    expect: "3: last=2"
  - do: |
      quietly go 2 ticks
      quietly deliver 1->2
      quietly deliver 2->1
      quietly deliver 1->3
      quietly deliver 3->1
      deliver 1->3
    caption:
      en: The leader has no acknowledgment from n3, and sends it a log check, an empty AppendEntries. n3 rejects it, because it has no entry at prevLogIndex.
      zh: 领导者没有收到 n3 的确认，便发出日志检查，即一条空的 AppendEntries。n3 在 prevLogIndex 处没有条目，所以拒绝。
    expect: ["3: last=2", "rejected: append/no-match"]
    because: [retransmission, consistency check]
  - do: deliver 3->1
    caption:
      en: After the rejection, the leader moves the nextIndex of n3 back and sends entries 3 and 4.
      zh: 被拒绝后，领导者回退 n3 的 nextIndex，并发送条目 3 和 4。
    expect: "1: sent=1"
    because: retry after rejection
    difference:
      en: In figure 2, the leader decrements nextIndex after each rejection. Tercet's rejection carries a hint, and its acknowledgment carries matchIndex.
      zh: 在图 2 中，领导者每被拒绝一次就递减 nextIndex。Tercet 的拒绝响应带有提示，确认响应带有 matchIndex。
  - do: deliver 1->3
    caption:
      en: n3 appends the missing entries. All three logs are equal again.
      zh: n3 追加缺少的条目。三份日志重新一致。
    expect: "3: last=4 commit=4"
exercises:
  - en: At the second step, drop the message from n1 to n2. Is the entry still committed?
    zh: 在第二步丢弃 n1 发给 n2 的消息。该条目仍会提交吗？
  - en: Duplicate a message. What changes?
    zh: 让一条消息到达两次。有什么变化？
notes:
  en: The leader responds to the client after the commit, not after the append. Point out that step.
  zh: 给客户端的回答在提交之后，而不是追加之后。请指出是哪一步。
