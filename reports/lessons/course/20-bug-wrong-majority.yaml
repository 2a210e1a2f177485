title:
  en: "Famous bugs: the wrong joint quorum"
  zh: 著名缺陷：错误的联合多数派
about:
  en: Joint consensus needs separate majorities of the old and new voters. Counting them together elects a second leader.
  zh: 联合共识需要新旧配置各自的多数派。把两者合并计数会选出第二个领导者。
source: Raft 6; Howard et al., Smart Casual Verification of CCF, NSDI 2025
stages:
  - chapter: {en: With the bug, zh: 有缺陷的版本}
    do:
      - &start cluster 1 2 3 pre_vote=no check_quorum=no
      - quietly without joint quorum
      - &change |
        quietly campaign 1
        quietly settle
        change 1 -2 -3
    caption:
      en: One change removes two of three members and leaves only n1. Until it completes, every decision needs a majority of the old configuration and of the new one, which is just n1.
      zh: 一次变更移除三个成员中的两个，只留下 n1。变更完成之前，每个决定都需要旧配置的多数派和新配置（只有 n1）的多数派。
  - do: &write |
      quietly deliver 1->2
      quietly deliver 2->1
      quietly deliver 1->2
      quietly deliver 1->2
      quietly deliver 2->1
      quietly lose
      cut 1
      propose 1 x=1
    caption:
      en: n1 has left the joint configuration. As the only voter, it commits x=1 and responds to the client. n2 is still in the joint configuration.
      zh: n1 已离开联合配置。作为唯一的投票成员，它提交 x=1 并响应客户端。n2 仍处于联合配置。
    expect: "1: commit=4"
    difference:
      en: n2 stores the entry that leaves the joint configuration, so in the paper it would already use the new one. In Tercet, as in etcd, a configuration takes effect only when its entry is applied.
      zh: n2 已保存离开联合配置的条目，按照论文它此时就会使用新配置。Tercet 和 etcd 一样，配置在其条目被应用时才生效。
  - question:
      en: n2 times out and starts an election, and n3 votes for it. Can n2 become leader?
      zh: n2 超时并发起选举，n3 投票给它。n2 可以成为领导者吗？
    correct:
      en: No, it also needs a majority of the new configuration, which is n1
      zh: 不可以，它还需要新配置的多数派，也就是 n1
    incorrect:
      - en: Yes, two of three are a majority
        zh: 可以，三个中的两个是多数
      - en: Yes, because n1 is unreachable
        zh: 可以，因为 n1 不可达
    explanation:
      en: Two of three would be enough in a single configuration. A joint configuration has two sets of voters and needs a majority of each.
      zh: 在单一配置中，三个中的两个就够了。联合配置有两组投票成员，需要各自的多数派。
    do: &election |
      campaign 2
      deliver 2->3
      deliver 3->2
    caption:
      en: This version counts all voters together. n2 becomes leader without x=1, while n1 still serves clients.
      zh: 这个版本把所有投票成员合并计数。n2 在没有 x=1 的情况下成为领导者，而 n1 仍在为客户端服务。
    expect: |
      2: leader
      broken: leader completeness:
    because: joint quorum
  - chapter: {en: With the fix, zh: 修复之后}
    quiet: true
    do: [*start, *change, *write]
    caption:
      en: Here is the same run, just before n2 times out.
      zh: 这是同样的运行，n2 即将超时。
  - do: *election
    caption:
      en: With the fix, n2 has two votes but never gets the vote of n1. n1 remains the only leader.
      zh: 修复之后，n2 有两票，却始终得不到 n1 的选票。n1 仍是唯一的领导者。
    expect: |
      1: leader
      2: candidate
    because: joint quorum
exercises:
  - en: Find the shortest such run with tercet explore --exhaustive and --mutation joint-single-majority.
    zh: 用 tercet explore --exhaustive 和 --mutation joint-single-majority 自己找出最短的这种过程。
