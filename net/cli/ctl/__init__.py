"""``tercetctl`` and ``tercetutl``: drop-in replacements for etcdctl and etcdutl."""
