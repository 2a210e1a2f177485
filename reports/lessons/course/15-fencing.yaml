title:
  en: Locks and fencing tokens
  zh: 锁与防护令牌
about:
  en: A paused client may not notice that its lock has expired. Fencing tokens protect the resource.
  zh: 暂停的客户端可能察觉不到锁已过期。防护令牌（fencing token）可以保护资源。
source: Chubby 2.4; Kleppmann, How to do distributed locking, 2016
stages:
  - chapter: {en: A lock is a log entry, zh: 锁是一个日志条目}
    do: |
      cluster 1 2 3 pre_vote=no check_quorum=no
      quietly campaign 1
      quietly settle
      propose 1 lock:Ann
      quietly settle
    caption:
      en: Ann and Bob want to write the same file, which is stored outside the cluster. Ann requests the lock and acquires it when entry 2 commits. The lock has a lease that she must renew.
      zh: 安和鲍勃想写同一个文件，文件在集群之外。安向集群请求锁。她的请求是条目 2，已提交，所以锁归她。锁带有租约，她必须续约。
    expect: "1: commit=2"
    difference:
      en: Locks and fencing tokens are not part of Raft. They are an application of the replicated log.
      zh: 锁和防护令牌不属于 Raft，而是复制日志的一种应用。
  - do: |
      propose 1 lease-ends
      quietly settle
      propose 1 lock:Bob
      quietly settle
    caption:
      en: Ann's process pauses, perhaps for garbage collection. Her lease expires, and Bob acquires the lock with entry 4. All members agree on this.
      zh: 安的进程暂停了，也许是因为垃圾回收。她的租约过期，鲍勃通过条目 4 获得锁。所有成员对此一致。
    expect: "1: commit=4"
  - question:
      en: Ann's process resumes in its critical section. What does it assume?
      zh: 安的进程在临界区内恢复运行。它会怎么认为？
    correct:
      en: That it still holds the lock, so it keeps writing
      zh: 认为自己仍持有锁，继续写入
    incorrect:
      - en: That it lost the lock, because the cluster notified all clients
        zh: 认为锁已丢失，因为集群通知了所有客户端
      - en: Nothing, it was terminated when the lease expired
        zh: 不会怎样，租约过期时它已被终止
    explanation:
      en: A process can pause for any length of time between checking the lock and writing. No lock service can close this gap alone.
      zh: 在检查锁和写入之间，进程可能暂停任意长的时间。任何锁服务都无法独自消除这个间隙。
    caption:
      en: Two processes now write the file, and each assumes that it holds the lock. The cluster behaved correctly, but the file is corrupted.
      zh: 现在两个进程都在写这个文件，且都认为自己持有锁。集群的行为是正确的，文件却损坏了。
  - chapter: {en: Fencing tokens, zh: 防护令牌}
    caption:
      en: The solution is a fencing token. Ann gets token 2 and Bob token 4, the log indexes of their entries. Every write includes its token, and the storage rejects a token lower than the highest it has seen.
      zh: 解决办法是防护令牌。安得到令牌 2，鲍勃得到令牌 4，即各自条目的日志索引。每次写入都携带令牌，存储会拒绝比已见过的最大值更小的令牌。
  - question:
      en: Bob has written with token 4. Ann's delayed write arrives with token 2. What does the storage do?
      zh: 鲍勃已用令牌 4 写入。安延迟的写入带着令牌 2 到达。存储会怎么做？
    correct: {en: It rejects the write, zh: 拒绝}
    incorrect:
      - {en: It asks the cluster which client holds the lock, zh: 询问集群谁持有锁}
      - {en: "It accepts the write, because Ann was first", zh: 接受，安先来}
    explanation:
      en: The storage only compares tokens. It needs neither a clock nor the cluster.
      zh: 存储只需比较令牌，既不需要时钟，也不需要集群。
    do: |
      propose 1 unlock:Bob
      quietly settle
    caption:
      en: Fencing tokens must increase monotonically. In etcd, the token is the create revision of the lock key, which client libraries expose.
      zh: 防护令牌必须单调递增。在 etcd 中，令牌是锁键的创建修订号，客户端库都会提供它。
exercises:
  - en: Your database has no support for fencing tokens. Can a conditional update do the same job?
    zh: 你的数据库不支持防护令牌。条件更新能起到同样的作用吗？
  - en: Inside a lock, Tercet's client raises TypeError for a write that has neither the token nor tercet.UNFENCED. Why would a test without a pause miss the omission?
    zh: 在锁内，如果写入既没有令牌，也没有 tercet.UNFENCED，Tercet 的客户端会引发 TypeError。为什么没有停顿的测试发现不了这种遗漏？
notes:
  en: Ask which students have used a lock in production, and what a 30-second pause would do to their system.
  zh: 问问谁在生产中用过锁，以及停顿三十秒时会发生什么。
