"""``tercet.simulate``: run a test in many simulated worlds, then shrink, report and replay a failure.

``simulate`` is the decorator. ``search`` chooses each ``plan``, with the help of ``placement`` and
``point_search``. ``runner`` makes the run, in this process or in a child of the ``fork_server``.
``shrinking`` reduces a failing plan, and ``failure_report`` and ``summary`` describe the result.

A run happens in a world of ``sim.testbed``, on the operating system of ``sim.host_os``. This package has no
stand-ins. It uses private parts of pytest in ``fixtures``, and of Hypothesis mainly in ``hypothesis_calls``.
"""
