"""What a block holds, and how it loses that.

- ``loss``: the tree of handles, in which a loss cancels a body and passes to the descendants.
- ``lease``: the root of that tree. Its block renews it, and raises ``LeaseLost``.
- ``handle`` and ``attempt``: the ``held`` of a block, with its fence by key or by attempt.
- ``ownership``: detects that the key of a handle is gone, and confirms it at the exit.
- ``fencing`` and ``conflict``: the rule that a write names its fence, and the write itself.
- ``rejoin`` and ``follow``: the loop that joins with a new lease, and the loop that reads and then watches.
  ``severity`` classifies their errors.

A lock shows the path: ``recipes.mutex`` waits for its key in ``rejoin``, and runs the body in ``ownership``.
"""
