"""``Client.work``: run the jobs that the leader assigns to this process (``statemachine.jobs``).

To the cluster, a worker is a lease. ``supervisor`` replaces the lease when it is lost, ``worker`` runs the
attempts of one lease, and ``attempt`` is the ``held`` of one task.
"""
