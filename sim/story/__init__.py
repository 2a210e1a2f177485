"""Explain a failure by the story of its objects: about 25 lines on what happened to them.

``recorder`` observes the replay of a failed run, and returns events (``sim.recording.timeline``) that list
the objects that they touch (``sim.common.objects``). ``subjects`` finds the objects that a failure is about,
``selection`` ranks the events, and ``text`` writes the best ones. The terminal, the HTML report and pytest
all show that result. For a simulated test, ``findings`` also lists the errors and the waits of its programs.
"""
