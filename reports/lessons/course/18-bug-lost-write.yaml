title:
  en: "Famous bugs: acknowledging before fsync"
  zh: 著名缺陷：fsync 之前就确认
about:
  en: A follower acknowledges an entry before it is durable. Many databases have shipped this bug, some for years.
  zh: 跟随者在日志条目持久化之前就确认。许多数据库都发布过这个缺陷，有的持续多年。
source: Raft figure 2; thesis 3.8; etcd issue 14370
stages:
  - chapter: {en: With the bug, zh: 有缺陷的版本}
    do:
      - &start cluster 1 2 3 pre_vote=no check_quorum=no
      - quietly without fsync before acknowledging
      - &payment |
        quietly campaign 1
        quietly settle
        quietly cut 3
        quietly disk hold 2
        propose 1 pay=100
        quietly drop 1->3
        settle
    caption:
      en: n3 is briefly disconnected. n2 acknowledges the payment while it is only in memory. The leader counts two of three, commits the entry, and responds to the client.
      zh: n3 暂时断开。付款条目还只在内存中，n2 就发出了确认。领导者计得三个中的两个，提交该条目并响应客户端。
    expect: "1: commit=2"
    because: fsync before acknowledging
  - do: &power-failure |
      crash 1
      crash 2
    caption:
      en: The power fails before the fsync on n2 completes.
      zh: n2 的 fsync 完成之前断电了。
  - do: &recovery |
      heal
      restart 2
      quietly campaign 2
      quietly settle
    caption:
      en: n2 and n3 recover first. Neither has the payment, but they form a majority and continue. The acknowledged write is lost.
      zh: n2 和 n3 先恢复。两者都没有这笔付款，但它们构成多数派并继续工作。已确认的写入丢失了。
    expect: "broken: leader completeness:"
    because: fsync before acknowledging
  - chapter: {en: With the fix, zh: 修复之后}
    do: [*start, *payment]
    caption:
      en: In the same run with the fix, n2 does not respond while the payment is only in memory. The client keeps waiting.
      zh: 同样的运行，但已修复。付款条目只在内存中时 n2 不响应，客户端继续等待。
    expect: "1: commit=1"
    because: fsync before acknowledging
  - do: [*power-failure, *recovery]
    caption:
      en: The power fails, and n2 and n3 again continue without the payment. But no member has acknowledged it to the client.
      zh: 断电之后，n2 和 n3 同样在没有这笔付款的情况下继续。但客户端从未被告知付款成功。
    expect: "2: leader last=2 last_term=2"
exercises:
  - en: Would five members have preserved the payment? In which cases would they not?
    zh: 五个成员能保住这笔付款吗？什么时候不能？
notes:
  en: etcd issue 14370 is a variant without a follower. A single-member cluster responded to the client before its own write was durable.
  zh: etcd 的 14370 号问题是一个没有跟随者的变体：单成员集群在自己的写入持久化之前就响应了客户端。
