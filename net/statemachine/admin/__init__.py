"""What operators do to stored state machines. None of it needs their classes, and no user code runs.

``inspection`` lists the state, ``key_selection`` parses the keys to list, and ``preview`` shows the start of
a value. ``lifecycle`` imports, renames and deletes a state machine, and ``operations`` has the stored
progress of that. ``export_file`` and ``backup_rows`` read the files that an import starts from.
"""
