title:
  en: Retries and client sessions
  zh: 重试与客户端会话
about:
  en: A retried command can be committed twice. Sessions let the state machine execute it only once.
  zh: 重试的命令可能被提交两次。会话让状态机只执行它一次。
source: Raft 8; thesis 6.3
stages:
  - chapter: {en: A lost response, zh: 丢失的响应}
    do: &first |
      cluster 1 2 3 pre_vote=no check_quorum=no
      quietly campaign 1
      quietly settle
    caption:
      en: The log replicates a bank account x, which starts at 0. Every member applies the committed entries in order to its own copy of x. The player draws the logs, and the captions give the value of x.
      zh: 日志复制的是一个银行账户 x，初始值为 0。每个成员按顺序把已提交的条目应用到自己的 x 副本上。播放器画出日志，说明文字给出 x 的值。
  - do: |
      propose 1 x+=5
      deliver 1->2
      quietly lose
      crash 1
    caption:
      en: Ann deposits 5. The leader replicates the entry to n2 and crashes before it responds. Ann's request times out.
      zh: 安存入 5。领导者把该条目复制给 n2，还没响应就崩溃了。安的请求超时。
    expect: "2: last=2 commit=1"
  - question:
      en: After the timeout, what does Ann know about her deposit?
      zh: 安能从超时得知这笔存款的什么情况？
    correct: {en: Nothing. It may or may not take effect, zh: 什么也得不到。它可能生效，也可能不生效}
    incorrect:
      - {en: It has failed, zh: 它失败了}
      - {en: It has succeeded, zh: 它成功了}
    explanation:
      en: A lost request and a lost response look the same to a client. Ann can only retry.
      zh: 对客户端来说，请求丢失和响应丢失看起来一样。安只能重试。
    do: |
      quietly campaign 2
      quietly settle
    caption:
      en: n2 becomes leader. Committing its no-op entry also commits the deposit, so x is 5.
      zh: n2 成为领导者。它提交空操作条目时也提交了这笔存款，所以 x 为 5。
    expect: "2: leader commit=3"
    because: no-op entry
  - do: |
      propose 2 x+=5
      quietly settle
    caption:
      en: Ann retries at n2, which commits the deposit again. Now x is 10 after one deposit of 5. All logs agree and Raft made no mistake, but the service is not linearizable.
      zh: 安向 n2 重试，n2 再次提交这笔存款。只存了一次 5，x 却是 10。所有日志都一致，Raft 没有出错，但服务不满足线性一致性。
    expect: |
      2: commit=4
      3: commit=4
  - chapter: {en: With sessions, zh: 使用会话}
    do:
      - *first
      - |
        propose 1 A1:x+=5
        quietly deliver 1->2
        quietly lose
        crash 1
        quietly campaign 2
        quietly settle
    caption:
      en: The leader fails in the same way, but now a command carries the client's ID and a sequence number. A1 is Ann's first command. Her session stores the number of her last executed command and its result, here 1 and x=5.
      zh: 领导者以同样的方式故障，但现在命令携带客户端 ID 和序列号。A1 是安的第一条命令。她的会话保存最后执行的命令的序列号及其结果，这里是 1 和 x=5。
    expect: "2: leader commit=3"
  - question:
      en: Where must the sessions be stored?
      zh: 会话必须保存在哪里？
    correct: {en: In the state machine of every member, zh: 每个成员的状态机中}
    incorrect:
      - {en: In the memory of the leader that received the command, zh: 收到命令的领导者的内存中}
      - {en: In the client, zh: 客户端中}
    explanation:
      en: The retry goes to another leader. Every member updates the sessions when it applies an entry, so all members agree on which commands are duplicates.
      zh: 重试会发给另一个领导者。每个成员都在应用条目时更新会话，因此所有成员对哪些命令是重复的看法一致。
    do: |
      propose 2 A1:x+=5
      quietly settle
    caption:
      en: Ann retries with the same number, and the log contains A1 twice. When a member applies entry 4, it finds number 1 in her session and does not execute the command. x stays 5, and n2 returns the stored result.
      zh: 安用同一个序列号重试，日志中出现两个 A1。成员应用条目 4 时在她的会话中找到序列号 1，因此不执行该命令。x 仍为 5，n2 返回保存的结果。
    expect: "2: last=4 commit=4"
    difference:
      en: Sessions belong to the state machine, so the Raft core in this lesson does not implement them. Tercet's key-value API follows etcd and has no such sessions; its client reports an unknown outcome instead.
      zh: 会话属于状态机，所以本课运行的 Raft 核心并不实现它。Tercet 的键值 API 与 etcd 一致，没有这种会话；它的客户端改为报告结果未知。
  - chapter: {en: Responding to the client, zh: 响应客户端}
    do: |
      quietly restart 1
      quietly tick 2
      quietly tick 2
      quietly settle
      cut 2
      propose 2 A2:x+=1
      quietly lose
    caption:
      en: n1 has restarted. A partition isolates n2, which appends Ann's second command at index 5.
      zh: n1 已经重启。网络分区隔离了 n2，它把安的第二条命令追加到索引 5。
    expect: "2: leader last=5 commit=4"
  - question:
      en: Later, n2 applies the entry at index 5. May it then report success to Ann?
      zh: 稍后 n2 应用了索引 5 的条目。此时它可以向安报告成功吗？
    correct: {en: Only if that entry is still Ann's command, zh: 只有该条目仍是安的命令时才可以}
    incorrect:
      - {en: "Yes, index 5 is committed", zh: 可以，索引 5 已经提交}
      - {en: It could have responded when it appended the entry, zh: 它在追加条目时就可以响应}
    explanation:
      en: Another leader may commit a different entry at the same index. Match a response to the client's ID and sequence number, not to the index.
      zh: 另一个领导者可能在同一索引提交不同的条目。响应要按客户端 ID 和序列号对应，而不是按索引。
    do: |
      quietly campaign 3
      quietly settle
      heal
      quietly tick 3
      quietly tick 3
      quietly settle
    caption:
      en: n3 has become leader, and its no-op has replaced A2 at index 5. The command was never executed. Ann retries it with the same number until a leader responds.
      zh: n3 成为领导者，它的空操作条目取代了索引 5 的 A2。该命令从未执行。安用同一个序列号重试，直到有领导者响应。
    expect: |
      3: leader commit=5
      2: follower last=5 commit=5
exercises:
  - en: A delayed copy of A1 is committed after A2. What must the state machine do with it?
    zh: A1 的一个延迟副本在 A2 之后被提交。状态机必须怎样处理它？
  - en: Why is it not enough for the leader to check the session before it appends a command?
    zh: 为什么领导者只在追加命令之前检查会话是不够的？
  - en: Setting x to 5 is idempotent. Find a run with two clients in which executing it twice still violates linearizability.
    zh: 把 x 设为 5 是幂等的。请找出一个有两个客户端的运行，其中执行它两次仍会违反线性一致性。
notes:
  en: Raft with retries executes a command at least once. Sessions make that exactly once. This lesson assumes that a client has one command in flight at a time.
  zh: Raft 加上重试保证命令至少执行一次，会话使之成为恰好一次。本课假设每个客户端同一时间只有一条未完成的命令。
