"""``tercet.simulate``: run a test in many simulated worlds, then shrink, report and replay a failure.

``simulate`` is the decorator, and ``execution`` runs the test as its ``invocation`` says. ``search`` is the
loop that takes each ``plan`` from the ``sources`` that one of the ``tables`` lists. ``runner`` makes the run,
in this process or in a child of the fork server. ``shrinking`` reduces a failing plan, and ``failure_report``
and ``summary`` describe the result.

A run happens in a world of ``sim.testbed``, on the operating system of ``sim.host_os``. This package has no
stand-ins. It uses private parts of pytest in ``fixtures``, and of Hypothesis mainly in ``hypothesis_calls``.

``docs/reference/glossary.md`` defines plan, program and run, and ``sim.host_os`` preemption. Further terms:

- A *search* makes many runs. A *replay* runs only the plan that ``--tercet-replay`` gives.
- A *baseline* is a passing run whose operations show where to put faults. The first one has no faults.
- A *fault point* is the moment before or after a program's write or sync, or the moment of a send. An
  *attempt* is a run with a fault at a point.
- A fault with a *trigger* starts at an operation instead of at a time: ``lag`` ms after the ``count``-th
  ``event`` on ``host``, counted from the time ``at``. A fault has *fired* if it has taken effect.
- A *source* offers the plans of one kind of run. A *step* is a turn of a source, with a limit.
- A *stage* is a part of the search with its own kinds of fault and its own share of the budget.
- A *shard* is one of several processes that divide a search.
- The *fork server* is a second pytest process that forks a child for each run.
- A *worker* is a further fork server, which makes runs before the search needs them.
- *PCT* (probabilistic concurrency testing) schedules tasks by random priorities.
"""
