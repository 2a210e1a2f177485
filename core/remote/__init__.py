"""The protocol of calls between processes, without I/O.

An *endpoint* is the state of one event loop that calls or serves. It has a *link*, which is a connection, to
one member. Members have links to each other. A *circuit* carries the calls of one endpoint to one class in
another, along a fixed path of links. Nothing on a circuit is sent twice, so a call starts at most once. If a
link of the path fails, the circuit ends.

- ``packets``: what a link carries. Members read the body of no packet that has a call.
- ``frames``: what the two ends of a circuit send each other.
- ``circuit``: the flow control that both ends share. ``caller`` and ``callee`` are the ends.
- ``send_queue``: the order in which the frames of a circuit leave.
- ``endpoint``: the circuits and links of one endpoint. ``shortcuts``: its links to further members.
- ``router``: the paths through one member, and their permissions.
- ``keys``: the stored keys by which a caller finds an endpoint.

Like the MVCC store, this state is updated in place. Time enters as an argument. What must happen outside
accumulates in lists, which a driver empties after each step.
"""
