"""A nursery that spans the cluster: one task for each key, on the nodes that are inside a block.

A ``Claim`` is one acquisition of a key by a node, and has a fencing token. A ``Run`` is one call of the task.

Every node watches the rows of the block (``view``) and computes the same assignment (``core.assignment``). It
claims its keys once they have no owner (``participant``). Each key is a bucket of rows (``table_view``),
whose tasks the node starts (``supervisor``, ``pacer``, ``runner``). It releases a key only after those have
ended, so two tasks of a row overlap only if a lease has ended or an operator has deleted a claim.
"""
