"""Fault injection: the fault catalog, injectors, schedules, the nemesis and randomized knobs.

This package decides which fault happens and when. How a disk or link then behaves belongs in ``world``.
"""
