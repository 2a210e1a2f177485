title:
  en: "Famous bugs: stale reads"
  zh: 著名缺陷：过期读
about:
  en: Early etcd served reads from any member that considered itself the leader. Jepsen found the bug in 2014.
  zh: 早期的 etcd 允许任何自认为是领导者的成员直接处理读请求。Jepsen 在 2014 年发现了这个缺陷。
source: "etcd 0.4.1; Jepsen, etcd and Consul, 2014"
stages:
  - chapter: {en: With the bug, zh: 有缺陷的版本}
    do:
      - &start cluster 1 2 3 pre_vote=no check_quorum=no
      - quietly without ReadIndex quorum check
      - &partition |
        quietly campaign 1
        quietly settle
        quietly propose 1 lock=free
        quietly settle
        cut 1 | 2 3
    caption:
      en: A partition isolates the leader n1. In this version, a leader serves reads from its local state.
      zh: 网络分区隔离了领导者 n1。在这个版本中，领导者直接用本地状态处理读请求。
  - do: &read |
      quietly campaign 2
      quietly settle
      quietly propose 2 lock=Bob
      quietly settle
      read 1 1
    caption:
      en: n2 becomes leader, and Bob acquires the lock. Ann reads from n1, sees "free", and enters the critical section too.
      zh: n2 成为领导者，鲍勃获得锁。安从 n1 读到“free”，也进入了临界区。
    expect: "broken: read linearizability: member"
    because: ReadIndex quorum check
  - chapter: {en: With the fix, zh: 修复之后}
    do: [*start, *partition, *read]
    caption:
      en: In the same run with ReadIndex, n1 cannot confirm its leadership with a majority, so it does not respond. Ann must retry on another member.
      zh: 同样的运行，但使用 ReadIndex。n1 无法通过多数派确认领导权，所以不响应。安必须向另一个成员重试。
    because: ReadIndex quorum check
exercises:
  - en: Could Ann have detected the stale read herself?
    zh: 安自己能发现这次过期读吗？
