"""The command line of etcd's API 2: what ``tercetctl`` is when ``ETCDCTL_API=2``.

``table`` has the commands, ``words`` reads a command line as these commands do, ``client`` asks the cluster.
"""
