"""What Tercet reads from a user's class. Start with ``definition``, which describes its fields and methods.

``class_checks`` rejects a class that would keep state outside its fields. ``fingerprints`` identifies its
methods across restarts.
"""
