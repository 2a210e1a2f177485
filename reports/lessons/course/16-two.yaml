title:
  en: Two-member clusters
  zh: 两个成员的集群
about:
  en: Two members tolerate no failure and are down about twice as often as one. Use three.
  zh: 两个成员不能容忍任何故障，停机频率还约是单个成员的两倍。应使用三个成员。
source: etcd FAQ, What is failure tolerance
stages:
  - chapter: {en: No fault tolerance, zh: 无法容错}
    do: |
      cluster 1 2 pre_vote=no check_quorum=no
      quietly campaign 1
      quietly settle
      propose 1 x=1
      quietly settle
    caption:
      en: Two members store two copies, which sounds safer than one.
      zh: 两个成员，两份副本。听起来比一个安全。
    expect: "2: commit=2"
  - question:
      en: What is a majority of two members?
      zh: 两个成员中多少个是多数？
    correct: {en: Two, zh: 两个}
    incorrect:
      - {en: One, zh: 一个}
      - {en: One and a half, zh: 一个半}
    explanation:
      en: A majority is more than half. One member is exactly half, and the other half could make a conflicting decision.
      zh: 多数派必须超过一半。一个成员恰好是一半，而另一半可能做出冲突的决定。
    do: |
      crash 2
      propose 1 x=2
      quietly settle
    caption:
      en: If either member crashes, writes are unavailable. A two-member cluster is therefore down about twice as often as a single member, although it does keep a second copy of the data.
      zh: 任何一个成员崩溃都会导致无法写入。因此两成员集群的停机频率约是单个成员的两倍，不过它确实多保存了一份数据。
    expect: "1: commit=2"
    because: majority for commit
  - chapter: {en: Add a third member, zh: 增加第三个成员}
    do: |
      restart 2
      quietly tick 1
      quietly tick 1
      quietly settle
      quietly join 3
      quietly change 1 ~3
      quietly settle
      quietly tick 1
      quietly settle
      quietly change 1 +3
      quietly settle
      quietly tick 1
      quietly settle
    caption:
      en: n2 restarts, and a third member joins. It can run on a small host at another site.
      zh: n2 重启，第三个成员加入。它可以运行在另一地点的小型主机上。
    expect: "3: leader=1"
  - do: |
      crash 2
      propose 1 x=3
      quietly settle
    caption:
      en: Now the cluster tolerates the failure of n2. Two of three are a majority, so writes still commit.
      zh: 现在集群能容忍 n2 故障。三个中的两个是多数派，写入仍能提交。
    expect: "1: last=6 commit=6"
exercises:
  - en: Two data centers have two members each. What happens when the link between them fails? Where would you put a fifth member?
    zh: 两个数据中心，四个成员，各放两个。它们之间的线路断开时会怎样？第五个你会放在哪里？
notes:
  en: This is the most common question from operators. Let students find the answer with what-if branches.
  zh: 运维人员最常问的问题。让他们通过点击自己找到答案。
