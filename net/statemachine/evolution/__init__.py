"""Class edits: an edit is either rejected, or keeps the meaning of all stored data.

Start with ``compatibility``, which compares a class with the stored ``schema``. ``enums`` has its rules for
enums. ``conversion`` reads the values that an earlier class wrote, and ``readers`` those of a table outside
the cluster.
"""
