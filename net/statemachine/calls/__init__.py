"""One call of a command or a query. Start with ``transaction``, which runs the user's method.

``requests`` has the messages between a member and the leader. ``sessions`` and ``idempotency`` apply a
retried command only once, and ``subscriptions`` stores the positions of the consumers of events.
``versions`` and ``caller_types`` reject a caller whose class would misread a value, and ``attributes`` a call
that would lose one. ``repeats`` compares a repeated call with the first one of its key. ``call_log`` and
``crash_guard`` record what ran, and give up a call that keeps stopping the member. ``inner_commands``
rolls back a command that another one has called, with the savepoints of ``rows.undo_log``.
"""
