title:
  en: Log compaction
  zh: 日志压缩
about:
  en: A snapshot replaces a prefix of the log. Followers that still need those entries receive the snapshot.
  zh: 快照取代日志的前缀。仍需要这些条目的跟随者会收到快照。
source: Raft 7
stages:
  - chapter: {en: The log grows, zh: 日志在增长}
    do: |
      cluster 1 2 3 pre_vote=no check_quorum=no
      quietly campaign 1
      quietly settle
      cut 3
      quietly propose 1 x=1 x=2 x=3
      quietly settle
    caption:
      en: x is written three times. Replaying the log gives x=3, so storing that final state is equivalent. n3 is isolated and has none of these entries.
      zh: x 被写入三次。重放日志得到 x=3，因此直接保存最终状态是等价的。n3 被隔离，没有这些条目。
    expect: "1: commit=4"
  - do: compact 1
    caption:
      en: n1 saves its state as a snapshot and discards the log entries that the snapshot covers.
      zh: n1 把状态保存为快照，并丢弃快照覆盖的日志条目。
  - question:
      en: n3 reconnects and needs entries 2 to 4, which n1 has discarded. What happens?
      zh: n3 重新连接，需要条目 2 到 4，而 n1 已经丢弃了它们。会发生什么？
    correct:
      en: n1 sends its snapshot
      zh: n1 发送它的快照
    incorrect:
      - en: n3 can never catch up
        zh: n3 永远追不上
      - en: n1 restores the entries from the snapshot
        zh: n1 从快照中恢复条目
    explanation:
      en: The individual entries cannot be recovered from a snapshot, and n3 does not need them.
      zh: 无法从快照恢复出各个日志条目，n3 也不需要它们。
    do: |
      heal
      quietly tick 1
      quietly tick 1
      settle
    caption:
      en: InstallSnapshot replaces the entire log of n3. The snapshot includes its last index and term, so the next AppendEntries passes the consistency check.
      zh: InstallSnapshot 取代了 n3 的整个日志。快照包含最后的索引和任期，因此下一条 AppendEntries 能通过一致性检查。
    expect: "3: last=4 commit=4"
  - do: |
      quietly report 1->3 ok
      propose 1 x=4
      settle
    caption:
      en: Normal replication resumes. n2 has no snapshot yet, because each member compacts its log independently.
      zh: 正常的日志复制恢复。n2 还没有快照，因为每个成员独立压缩自己的日志。
    expect: "3: commit=5"
exercises:
  - en: Why must a snapshot not include uncommitted entries?
    zh: 为什么快照不能包含未提交的日志条目？
notes:
  en: A snapshot that is copied to another host serves as a backup.
  zh: 复制到其他主机的快照就是备份。
