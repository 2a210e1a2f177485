"""``Client.mirror``: a local copy of a table, which follows its member's feed (``TableKeys``).

``follower`` sends the requests, and ``draft`` applies their responses. When the draft equals a state of the
table, the follower publishes it as an immutable ``state``. ``mirror`` is the interface.
"""
