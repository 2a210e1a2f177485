title:
  en: "Famous bugs: the wrong majority"
  zh: 著名的错误：错误的多数派
about:
  en: In a joint change old and new members have to agree each for themselves. Counting them together elects a second leader.
  zh: 在联合变更中，新旧成员必须各自达成一致。把他们合在一起计数，会选出第二个领导者。
source: Raft 6; Howard and others, Smart Casual Verification of CCF, NSDI 2025
scenes:
  - chapter: {en: As it was, zh: 当时的情况}
    do: |
      cluster 1 2 3 pre_vote=no check_quorum=no
      quietly without both majorities of a joint change
      quietly campaign 1
      quietly settle
      change 1 -2 -3
    say:
      en: Three members, and two are to go at once. n1 will stay alone. Until it is done, everything needs the old majority and the new one, which is n1.
      zh: 三个成员，其中两个要同时离开，n1 将独自留下。完成之前，一切都需要旧的多数派和新的多数派，而新的就是 n1。
  - do: |
      quietly deliver 1->2
      quietly deliver 2->1
      quietly deliver 1->2
      quietly deliver 1->2
      quietly deliver 2->1
      quietly lose
      cut 1
      propose 1 x=1
    say:
      en: n1 knows that the change is done. It counts alone, commits x=1, and tells its client so. n2 has not heard of the end yet.
      zh: n1 知道变更已完成。它独自计数，提交 x=1，并告诉客户端。n2 还不知道变更结束了。
    expect: "1: commit=4"
  - ask:
      en: n2 hears nobody and stands for election. n3 votes for it. May n2 lead?
      zh: n2 听不到任何人，于是竞选。n3 投给它。n2 可以领导吗？
    right:
      en: No, it also needs the majority of the new members, n1
      zh: 不可以，它还需要新成员的多数，也就是 n1
    wrong:
      - en: Yes, two of three are a majority
        zh: 可以，三个中的两个是多数
      - en: Yes, since n1 is silent
        zh: 可以，因为 n1 沉默了
    because:
      en: Two of all three would be right if there were one group. In a joint configuration there are two.
      zh: 如果只有一个组，三个中的两个是对的。在联合配置中有两个组。
    do: |
      campaign 2
      deliver 2->3
      deliver 3->2
    say:
      en: This version counts all of them together. n2 leads without x=1, while n1 still serves its clients.
      zh: 这个版本把所有人合在一起计数。n2 在没有 x=1 的情况下领导，而 n1 还在为客户端服务。
    expect: |
      2: leader
      broken: leader completeness:
  - chapter: {en: With the rule, zh: 有了规则}
    do: |
      cluster 1 2 3 pre_vote=no check_quorum=no
      quietly campaign 1
      quietly settle
      quietly change 1 -2 -3
      quietly deliver 1->2
      quietly deliver 2->1
      quietly deliver 1->2
      quietly deliver 1->2
      quietly deliver 2->1
      quietly lose
      quietly cut 1
      quietly propose 1 x=1
      quietly campaign 2
      deliver 2->3
      deliver 3->2
    say:
      en: The same run with the rule in place. n2 has two votes and waits for n1, which never comes. Nobody leads but n1.
      zh: 同样的过程，但有了规则。n2 有两票，等待永远不会来的 n1。除了 n1 没有人领导。
    expect: |
      1: leader
      2: candidate
exercises:
  - en: Find the shortest such run yourself, with tercet sim explore --exhaustive and --mutation joint-single-majority.
    zh: 用 tercet sim explore --exhaustive 和 --mutation joint-single-majority 自己找出最短的这种过程。
