"""``tercet.simulate``: run a test in many simulated worlds, then shrink, report and replay a failure.

``sim.testbed`` makes each single run, on the operating system of ``sim.host_os``.
"""
