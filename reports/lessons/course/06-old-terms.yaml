title:
  en: Committing entries from previous terms
  zh: 提交之前任期的日志条目
about:
  en: Figure 8 of the paper. A leader never commits an entry from a previous term by counting replicas.
  zh: 论文的图 8。领导者从不通过统计副本数来提交之前任期的日志条目。
source: Raft 5.4.2, figure 8
stages:
  - chapter: {en: (a) Partly replicated, zh: (a) 部分复制}
    quiet: true
    do:
      - &start |
        cluster 1 2 3 4 5 pre_vote=no check_quorum=no max_append_entries=1
        campaign 1
        settle
      - &a |
        propose 1 old
        drop 1->3
        drop 1->4
        drop 1->5
        settle
    caption:
      en: These five members follow figure 8 of the paper. n1 is the leader in term 1 and has replicated the entry "old" only to n2. Two of five are not a majority, so it is not committed.
      zh: 这五个成员重现论文的图 8。n1 是任期 1 的领导者，只把条目“old”复制给了 n2。五个中的两个不是多数派，所以它没有提交。
    expect: ["1: leader last=2 commit=1", "2: last=2", "3: last=1"]
    because: majority for commit
    difference:
      en: The terms here are one lower than in figure 8, where "old" is from term 2. The leaders of this lesson send one entry per AppendEntries, so that "old" can be replicated on its own.
      zh: 这里的任期比图 8 小一，图中的“old”属于任期 2。本课的领导者每条 AppendEntries 只发送一个条目，以便单独复制“old”。
  - chapter: {en: (b) Another leader, zh: (b) 另一个领导者}
    quiet: true
    do: &b |
      crash 1
      campaign 5
      drop 5->1
      drop 5->2
      deliver 5->3
      deliver 5->4
      deliver 3->5
      deliver 4->5
    caption:
      en: n1 crashes. n5 wins term 2 with votes from n3, n4 and itself, and appends a different entry at index 2.
      zh: n1 崩溃。n5 凭 n3、n4 和自己的选票赢得任期 2，并在索引 2 追加了一个不同的条目。
    expect: "5: leader term=2 last=2"
    difference:
      en: In figure 8, the entries of the later leaders come from clients. Here they are the no-op entries that new leaders append.
      zh: 在图 8 中，后来的领导者的条目来自客户端。这里则是新领导者追加的空操作条目。
  - quiet: true
    do: &b-crash |
      lose
      crash 5
    caption:
      en: n5 crashes too, and its entry reaches no other member.
      zh: n5 也崩溃了，它的条目没有到达任何其他成员。
  - chapter: {en: (c) On a majority, zh: (c) 在多数派上}
    quiet: true
    do: &c-election |
      restart 1
      campaign 1
      settle
      campaign 1
      drop 1->5
      go 6
    caption:
      en: n1 restarts, wins term 3, and appends entry 3.
      zh: n1 重启，赢得任期 3，并追加条目 3。
    expect: "1: leader term=3 last=3"
  - quiet: true
    do: &c |
      lose
      tick 1
      drop 1->4
      drop 1->5
      go 8  # n1 probes the logs of n2 and n3
      drop 1->2
      deliver 1->3
    caption:
      en: The messages with entry 3 are lost. But n2 has acknowledged "old" again, and n1 has replicated it to n3. It is now on three of five members.
      zh: 携带条目 3 的消息丢失了。但 n2 再次确认了“old”，n1 也把它复制给了 n3。现在五个成员中有三个保存着它。
    expect: ["2: last=2", "3: last=2", "4: last=1"]
  - question:
      en: '"old" is on a majority. Is it committed?'
      zh: “old”已经在多数派上。它提交了吗？
    correct:
      en: No, it is from term 1, and the leader is in term 3
      zh: 没有，它属于任期 1，而领导者在任期 3
    incorrect:
      - en: Yes, three of five members store it
        zh: 提交了，五个中有三个持有它
      - en: Yes, because its leader is back
        zh: 提交了，因为它的领导者回来了
    explanation:
      en: So far a majority has been enough. The next steps show how this entry can still be overwritten.
      zh: 到目前为止，多数派就足够了。接下来会看到这个条目仍可能被覆盖。
    do: &c-acknowledgment deliver 3->1
    caption:
      en: The leader now knows that three of five members store "old". It still does not commit the entry, because it is not from its current term. The borders stay dashed.
      zh: 领导者现在知道五个成员中有三个保存着“old”。它仍然不提交，因为该条目不属于当前任期。边框仍是虚线。
    expect: "1: commit=1"
    because: current-term commit rule
  - chapter: {en: (d) Overwritten, zh: (d) 被覆盖}
    quiet: true
    do: &d-crash |
      lose
      crash 1
      restart 5
    caption:
      en: n1 crashes again, and n5 restarts. Its log ends in term 2, and is more up-to-date than those of n2, n3 and n4, which end in term 1.
      zh: n1 再次崩溃，n5 重启。它的日志以任期 2 结尾，比 n2、n3、n4 以任期 1 结尾的日志更新。
    expect: ["5: last_term=2", "2: last_term=1", "3: last_term=1", "4: last_term=1"]
  - quiet: true
    do: &d |
      campaign 5
      settle
      campaign 5
      settle
    caption:
      en: n2, n3 and n4 elect n5, which overwrites "old" although a majority stored it. No client is misled. The entry was never committed.
      zh: n2、n3、n4 选出 n5，它覆盖了曾在多数派上的“old”。没有客户端被误导：该条目从未提交。
    expect: ["5: leader", "2: last=3 last_term=4"]
  - chapter: {en: (e) Committed, zh: (e) 已提交}
    quiet: true
    do: [*start, *a, *b, *b-crash, *c-election, *c, *c-acknowledgment, cut 1 | 4, tick 1 2, settle, heal]
    caption:
      en: Back at (c), n1 instead replicates its entry from term 3 to a majority. It commits that entry by counting replicas, which commits all earlier entries too.
      zh: 回到 (c)，这次 n1 把任期 3 的条目复制到了多数派。它通过统计副本数提交该条目，之前的条目也随之提交。
    expect: "1: leader commit=3"
  - quiet: true
    do: [crash 1, restart 5, *d]
    caption:
      en: Again n1 crashes, and n5 restarts and requests votes. n2 and n3 reject it, because their logs end in term 3. The vote of n4 is not enough, and "old" is safe.
      zh: n1 再次崩溃，n5 重启并请求投票。n2 和 n3 拒绝了它，因为它们的日志以任期 3 结尾。只有 n4 的选票还不够，“old”是安全的。
    expect: ["5: candidate", "2: vote=0", "3: vote=0"]
    because: election restriction
  - chapter: {en: Without the rule, zh: 禁用规则}
    quiet: true
    do: [*start, without current-term commit rule, *a, *b, *b-crash, *c-election, *c]
    caption:
      en: Here is the same run up to (c), but this leader counts replicas for entries of any term. The acknowledgment of n3 is on its way.
      zh: 这是到 (c) 为止同样的运行，但这个领导者对任何任期的条目都统计副本数。n3 的确认还在路上。
    expect: "1: leader commit=1"
  - do: *c-acknowledgment
    caption:
      en: Without the rule, the same three acknowledgments commit "old". The leader applies the entry.
      zh: 没有这条规则，同样的三个确认就提交了“old”。领导者应用了该条目。
    expect: "1: leader commit=2"
    because: current-term commit rule
  - quiet: true
    do: [*d-crash, *d]
    caption:
      en: As in (d), n1 crashes, and n5 is elected and overwrites "old". This time, a committed entry is lost.
      zh: 和 (d) 一样，n1 崩溃，n5 当选并覆盖“old”。这一次，丢失的是已提交的条目。
    expect: "broken: completeness:"
    because: current-term commit rule
exercises:
  - en: In (d), why does n4 vote for n5? Why does n2, whose log is equally long?
    zh: 在 (d) 中，n4 为什么投给 n5？日志一样长的 n2 又为什么投给它？
  - en: A new leader immediately appends a no-op entry. Use this lesson to explain why.
    zh: 新领导者会立即追加一个空操作条目。请用本课内容解释原因。
notes:
  en: This is the hardest figure in the paper. Show the original next to it, and pause at (c) until every student has an answer.
  zh: 论文中最难的一幅图。把论文的图放在旁边，在 (c) 停下来，直到每个人都有自己的看法。
