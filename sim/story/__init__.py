"""Explain a failure by the story of its objects: about 25 lines on what happened to them.

``recorder`` observes the replay of a failed run, and returns events (``sim.timeline``) that list the objects
that they touch (``sim.objects``). ``selection`` chooses those about a violation's objects, and ``text``
writes them. The terminal, the HTML report and pytest all show that result. The *subjects* of a story are the
objects that it is about.

A simulated test names no objects when it fails. ``programs`` chooses its lines, and ``findings`` lists the
errors and the waits of its programs.
"""
