"""Parse etcd's flags, environment variables and configuration file into a ``MemberConfig``.

The configuration's fields and defaults belong in ``config``, and the flags of other programs in ``cli``.
"""
