"""The state of a state machine as the rows of ``core.machine_rows``.

``layout`` names the groups of rows. ``table`` stores each item of a ``Table`` in a row, under a key from
``table_keys``. ``timers`` and ``clock`` have the stored timers and the replicated time. ``undo_log``
restores the tables and the other objects that a command has changed.
"""
