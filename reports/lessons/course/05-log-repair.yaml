title:
  en: Log repair
  zh: 日志修复
about:
  en: Figure 7 of the paper. A new leader repairs six followers whose logs differ from its own in different ways.
  zh: 论文的图 7。六个跟随者各以不同的方式与新领导者不一致，最后全部被修复。
source: Raft 5.3, figure 7
stages:
  - chapter: {en: Figure 7, zh: 图 7}
    do: |
      cluster 1 2 3 4 5 6 7 pre_vote=no check_quorum=no seed=24014
      quietly holds 1 1 1 1 4 4 5 5 6 6 6 in=7
      quietly holds 2 1 1 1 4 4 5 5 6 6 in=7
      quietly holds 3 1 1 1 4 in=7
      quietly holds 4 1 1 1 4 4 5 5 6 6 6 6 in=7
      quietly holds 5 1 1 1 4 4 5 5 6 6 6 7 7 in=7
      quietly holds 6 1 1 1 4 4 4 4 in=7
      quietly holds 7 1 1 1 2 2 2 3 3 3 3 3 in=7
      quietly go 9 ticks
    caption:
      en: A series of crashes has produced these logs. n1 is about to time out; n2 to n7 are (a) to (f) in figure 7 of the paper. Each color is a term. A red line marks indexes at which the logs conflict.
      zh: 多次崩溃产生了这些日志。n1 即将超时；n2 到 n7 对应论文图 7 的 (a) 到 (f)。每种颜色代表一个任期。红线标出日志冲突的索引。
  - question:
      en: Some logs are missing entries, some have extra entries, and n7 has both problems. Which log is authoritative?
      zh: 有的日志缺少条目，有的多出条目，n7 两者都有。以谁的日志为准？
    correct: {en: The next leader's log, zh: 下一个领导者的}
    incorrect:
      - {en: The longest log, zh: 最长的}
      - {en: The most common entry at each index, zh: 每个索引以最常见的条目为准}
    explanation:
      en: A committed entry is stored on a majority, so every winner needs the vote of a member that has it. That member votes only for a log at least as up-to-date as its own, so the leader has every committed entry. Entries that it lacks were never committed.
      zh: 已提交的条目在一个多数派上，所以当选者必须得到某个持有该条目的成员的选票。该成员只投给日志至少和自己一样新的候选人，因此领导者拥有所有已提交的条目。别人多出来的部分从未提交过。
    do: go 1 tick
    caption:
      en: n1 sends RequestVote for term 8. A member votes only for a candidate whose log is at least as up-to-date as its own, comparing first the terms of the last entries (lastLogTerm), and then their indexes (lastLogIndex).
      zh: n1 发送任期 8 的 RequestVote。成员只投给日志至少和自己一样新的候选人：先比较最后一个条目的任期（lastLogTerm），再比较其索引（lastLogIndex）。
    expect: "1: candidate term=8"
  - do: deliver 1->4
    caption:
      en: n4 rejects the request, because its log ends in the same term and is longer.
      zh: n4 拒绝，因为它的日志以相同的任期结尾，而且更长。
    expect: "4: term=8 vote=0"
    because: log length comparison
  - do: deliver 1->5
    caption:
      en: n5 rejects the request, because its log ends in a later term. This comparison of logs is called the election restriction.
      zh: n5 拒绝，因为它的日志以更晚的任期结尾。这种日志比较称为选举限制。
    expect: "5: term=8 vote=0"
    because: election restriction
  - do: |
      quietly deliver 1->2
      quietly deliver 1->3
      quietly deliver 1->6
      quietly deliver 1->7
      quietly deliver 4->1
      quietly deliver 5->1
      quietly deliver 2->1
      quietly deliver 3->1
      quietly deliver 6->1
    caption:
      en: With its own vote and those of n2, n3 and n6, n1 has four of seven before the vote of n7 arrives. It becomes leader and appends entry 11 in its own term.
      zh: 加上 n2、n3、n6 的选票，n1 在 n7 的选票到达前就得到七票中的四票。n1 成为领导者，并追加一个自己任期的条目，即条目 11。
    expect: "1: leader term=8 last=11"
    difference:
      en: In figure 7, the leader has no entry 11. It is the no-op that every new leader of Tercet appends (section 8).
      zh: 图 7 中的领导者没有条目 11。它是 Tercet 的每个新领导者都会追加的空操作（第 8 节）。
  - chapter: {en: The consistency check, zh: 一致性检查}
    do: |
      quietly deliver 7->1
      deliver 1->7
      deliver 7->1
    caption:
      en: The leader sends entry 11 with prevLogIndex=10 and prevLogTerm=6. Entry 10 of n7 has a different term, so n7 rejects the request and hints that its log has no term higher than 3.
      zh: 领导者发送条目 11，其中 prevLogIndex=10、prevLogTerm=6。n7 的条目 10 任期不同，所以它拒绝，并提示自己的日志中没有高于 3 的任期。
    expect: "rejected: append/no-match"
    because: consistency check
  - do: deliver 1->7
    caption:
      en: The hint lets the leader skip back to index 3, the last index at which the logs can match. n7 keeps entries 1 to 3, truncates the rest, and appends the leader's entries.
      zh: 根据提示，领导者直接回退到索引 3，即日志可能一致的最后位置。n7 保留条目 1 到 3，截断其余部分，并追加领导者的条目。
    expect: "7: last=11 last_term=8"
    because: deletion of conflicting entries
    difference:
      en: In figure 2, the leader would move back one entry per rejection. Section 5.3 sketches a hint that skips one term per rejection. Tercet uses etcd's hint, which can skip several terms.
      zh: 在图 2 中，领导者每被拒绝一次只回退一个条目。5.3 节概述了每次跳过一个任期的提示。Tercet 使用 etcd 的提示，一次可以跳过多个任期。
  - question:
      en: n7 has just discarded eight entries. Is that safe?
      zh: n7 刚刚丢弃了八个条目。这样安全吗？
    correct:
      en: Yes, none of them was committed
      zh: 安全，它们都没有提交
    incorrect:
      - en: No, they may have been acknowledged to clients
        zh: 不安全，它们可能已向客户端确认
      - en: Only after it asks the other members
        zh: 只有问过其他成员之后才行
    explanation:
      en: A committed entry would be stored on a majority. By the election restriction, the leader would have it too (Leader Completeness).
      zh: 如果其中有一个提交过，就会有一个多数派持有它，根据选举限制，领导者也会有它（领导者完整性）。
    do: |
      quietly settle
      quietly tick 1
      quietly settle
    caption:
      en: The leader repairs the other followers in the same way. If two logs have an entry with the same index and term, they are identical up to that entry (Log Matching). All seven logs converge.
      zh: 领导者以同样的方式修复其他跟随者。如果两份日志有索引和任期都相同的条目，那么它们到该条目为止完全相同（日志匹配）。七份日志最终一致。
    expect: |
      5: last=11 commit=11
      7: last=11 commit=11
exercises:
  - en: At the first step, let the election timeout of n3 expire instead. How many votes does it get, and why?
    zh: 在第一步改为让 n3 选举超时。它能得到几票？为什么？
  - en: Which of the seven members in the figure could win an election?
    zh: 图中七个成员里哪些可能赢得选举？
notes:
  en: Draw the seven logs on the board first, and have students mark the entries that may be committed. Only the first nine entries of n1 qualify.
  zh: 开始之前在黑板上画出七份日志，让大家标出哪些可能已提交。只有 n1 的前九个条目有可能。
