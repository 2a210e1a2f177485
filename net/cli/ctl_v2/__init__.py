"""The v2 API commands of ``tercetctl``, selected by ``ETCDCTL_API=2``.

``definitions`` lists the commands, ``goflags.parser`` parses their flags, and ``client`` sends the requests.
"""
