title:
  en: "Famous bugs: a delayed AppendEntries"
  zh: 著名缺陷：延迟的 AppendEntries
about:
  en: A duplicate of an old message makes a follower truncate committed entries.
  zh: 一条旧消息的副本使跟随者截断了已提交的日志条目。
source: Raft 5.3; Howard et al., Smart Casual Verification of CCF, NSDI 2025
stages:
  - chapter: {en: With the bug, zh: 有缺陷的版本}
    do:
      - &start cluster 1 2 3 pre_vote=no check_quorum=no
      - quietly without truncation only on conflict
      - &writes |
        quietly campaign 1
        quietly settle
        quietly cut 3
        propose 1 a
        propose 1 b
        quietly duplicate 1->2
        quietly deliver 1->2
        quietly late 1->2
        deliver 1->2
    caption:
      en: The leader sends a, then b, and n2 appends both. The network duplicates the first AppendEntries and delays the copy.
      zh: 领导者先后发送 a 和 b，n2 追加了两者。网络复制了第一条 AppendEntries，并延迟了这个副本。
    expect: "2: last=3"
  - do: &acknowledgments |
      deliver 2->1
      deliver 2->1
    caption:
      en: n2 acknowledges both entries, and the leader commits them.
      zh: n2 确认了两者，两者都已提交。
    expect: "1: commit=3"
  - question:
      en: Now the delayed copy arrives, with prevLogIndex=1 and entry a. What should n2 do?
      zh: 现在延迟的副本到达，其中 prevLogIndex=1，携带条目 a。n2 应该怎么做？
    correct:
      en: Nothing. It already has a, and b does not conflict with the request
      zh: 什么也不做。它已经有 a，而 b 与该请求并不冲突
    incorrect:
      - en: Truncate its log after a
        zh: 截断 a 之后的日志
      - en: Append a again
        zh: 再追加一次 a
    explanation:
      en: Figure 2 deletes entries only after a conflict, which means the same index with a different term. Many implementations omit this condition.
      zh: 图 2 规定只在冲突时才删除条目，冲突指索引相同而任期不同。许多实现漏掉了这个条件。
    do: &copy deliver 1->2
    caption:
      en: This version truncates unconditionally. The log of n2 now ends with a, and the committed entry b is gone from it.
      zh: 这个版本无条件截断。n2 的日志现在以 a 结尾，已提交的条目 b 从中消失。
    expect: "2: last=2"
    because: truncation only on conflict
  - do: &crash |
      quietly lose
      crash 1
      heal
      quietly campaign 2
      quietly settle
    caption:
      en: If the leader crashes now, n2 and n3 continue without b. The loss takes three faults, but such combinations do occur.
      zh: 如果领导者此时崩溃，n2 和 n3 会在没有 b 的情况下继续。这需要三个故障同时出现，但这种组合确实会发生。
    expect: "broken: leader completeness:"
    because: truncation only on conflict
  - chapter: {en: With the fix, zh: 修复之后}
    quiet: true
    do: [*start, *writes, *acknowledgments]
    caption:
      en: Here is the same run, just before the delayed copy arrives.
      zh: 这是同样的运行，延迟的副本即将到达。
  - do: *copy
    caption:
      en: With the fix, n2 keeps b, because the request does not conflict with its log.
      zh: 修复之后，n2 保留 b，因为该请求与它的日志并不冲突。
    expect: "2: last=3"
    because: truncation only on conflict
  - do: *crash
    caption:
      en: The leader crashes, and n2 and n3 continue with both entries.
      zh: 领导者崩溃，n2 和 n3 带着这两个条目继续工作。
    expect: "3: last=4 commit=4"
exercises:
  - en: TCP never delivers data twice. How can a duplicate still occur?
    zh: TCP 从不重复投递。副本怎么还会出现？
