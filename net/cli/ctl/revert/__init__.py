"""Restore the keys of a prefix in a running cluster: the implementation of ``tercetctl revert``.

The *target* is the content of the prefix at an earlier revision, of the cluster or of a snapshot file. The
*baseline* is the revision of the preview, or that of ``--keep-changes-after``. A key that has changed after
the baseline is never overwritten. Neither is a key that has a lease, now or in the target: creating or
deleting the key of a lock could give it two holders. Only requests that etcd 3.4 to 3.7 share are used.

- ``plan``: the target and the current state of each key, on disk.
- ``reader`` and ``snapshot``: read keys from the cluster and from a file.
- ``tracker``: a watch that keeps the plan up to date.
- ``writer``: the guarded transactions.
- ``procedure``: the steps in order, and the messages for the operator.
"""
