"""A member's data directory. ``core.data_paths`` has its layout.

``DataDirectory`` is the only code that opens the small files beside the WAL and the backend. ``side_files``
lists them, and says what a missing or damaged one means.
"""
