title:
  en: Leader leases and clocks
  zh: 领导者租约与时钟
about:
  en: A lease lets the leader serve reads locally, provided that all clocks run at about the same rate.
  zh: 租约让领导者可以在本地处理读请求，前提是所有时钟的速率大致相同。
source: thesis 6.4.1
stages:
  - chapter: {en: The leader lease, zh: 领导者租约}
    do: &lease |
      cluster 1 2 3 read_only_lease=yes
      quietly tick 1 9
      quietly tick 2 9
      quietly tick 3 9
      quietly campaign 1
      quietly tick 2
      quietly tick 3
      quietly settle
      quietly propose 1 x=1
      quietly settle
      tick 1
      settle
    caption:
      en: The leader sends heartbeats. By responding, each follower promises not to vote for another candidate for a limited time. These promises form the leader's lease.
      zh: 领导者发送心跳。跟随者的响应意味着承诺在一段时间内不投票给其他候选人。这些承诺构成领导者的租约。
    difference:
      en: The paper mentions leases in section 8 but does not use them, so that safety never depends on timing. This mechanism follows thesis 6.4.1, and is off by default in Tercet.
      zh: 论文第 8 节提到了租约但没有采用，以使安全性不依赖时间。这里的机制出自博士论文 6.4.1 节，在 Tercet 中默认关闭。
  - do: read 1 1
    caption:
      en: No other member can be elected while the lease is valid, so n1 serves a read immediately, without sending a message.
      zh: 租约有效期间不可能有其他成员当选，所以 n1 不发送任何消息就立即处理读请求。
    expect: "1: sent=0"
    because: read_only_lease
  - question:
      en: Which new assumption does the lease add to Raft?
      zh: 租约给 Raft 增加了什么新假设？
    correct:
      en: The members' clocks run at about the same rate
      zh: 各成员的时钟速率大致相同
    incorrect:
      - en: No message is lost
        zh: 没有消息丢失
      - en: All clocks show the same time
        zh: 所有时钟显示相同的时间
    explanation:
      en: Members never compare timestamps, but the leader and the followers must measure the same duration. Clock drift must be bounded.
      zh: 成员从不比较时间戳，但领导者和跟随者测得的时长必须一致，即时钟漂移必须有界。
    do: [quietly go 1 tick, quietly settle, cut 1 | 2 3, quietly go 10 ticks, quietly lose, read 1 3]
    caption:
      en: A partition isolates n1, and all clocks keep running. n1 does not serve the next read, because its lease expires before the followers' promises do.
      zh: 网络分区隔离了 n1，所有时钟继续运行。n1 不处理下一个读请求，因为它的租约先于跟随者的承诺到期。
    expect: "1: leader sent=2"
    because: lease shorter than election timeout
  - chapter: {en: A paused host, zh: 暂停的主机}
    quiet: true
    do: [*lease, cut 1 | 2 3, tick 3 10, campaign 2, settle, propose 2 x=2, settle]
    caption:
      en: Back at the start of the partition, the host of n1 pauses, as a virtual machine does during migration. The clocks of n2 and n3 keep running. Their promises expire, and they elect n2, which commits x=2.
      zh: 回到分区开始时，这次 n1 的主机暂停了，就像虚拟机迁移时那样。n2 和 n3 的时钟继续运行。它们的承诺到期，选出 n2，n2 提交了 x=2。
    expect: |
      1: leader term=1
      2: leader term=2
  - do: read 1 2
    caption:
      en: n1 resumes. Its clock has not advanced, so the lease appears valid, and it returns the stale value x=1. No rule is disabled here. Lease reads are only as reliable as the clocks.
      zh: n1 恢复运行。它的时钟没有前进，租约看起来仍然有效，于是返回过期的值 x=1。这里没有禁用任何规则。租约读的正确性取决于时钟。
    expect: "broken: read linearizability: member"
    because: read_only_lease
exercises:
  - en: How many heartbeats does a read cost without leases? When is that too expensive?
    zh: 没有租约时，一次读取要花多少次心跳？什么时候这太贵？
notes:
  en: The option is --read-only-lease, and it is off by default. Ask when students would enable it.
  zh: 这个选项叫 --read-only-lease，默认关闭。问问在座的谁会打开它，用来做什么。
