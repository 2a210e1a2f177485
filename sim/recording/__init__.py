"""What a run records: its timeline, its TCP traffic, the trace of its members and its coverage marks.

Code that judges a run belongs in ``checkers``, and code that explains a failure belongs in ``story``.
"""
