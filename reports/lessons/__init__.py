"""Raft lessons that run on the production core. ``course/`` has one YAML file per lesson.

Drawing a trace belongs in ``trace`` and ``player``.
"""
