"""User state machines: the leader runs a command once, and Raft replicates the rows that it changed.

    call -> router -> leader -> evaluator -> entry with the changed rows -> Raft -> ``core.machine_rows``
                                    |
                               transaction: the only place where user code runs

``base``, ``declare`` and ``definition`` describe a class; ``codec``, ``table`` and ``layout`` turn its state
into rows. ``jobs`` builds job queues from tables.

This package needs no replica. The router, the leader, the rollout of versions and queries belong in
``server.machines``.

``docs/reference/glossary.md`` defines group, migration, shape, stamp and suspect. Further terms:

- The *active schema* is the stored description of the class that may serve a state machine (``schema``). To
  *activate* a class is to make it that class.
- A *model* is a Pydantic model. Its validators run on new values, but not on stored ones (``models``).
- A *record* is a value with attributes, such as a dataclass, a Struct or a model. A *tag* is the attribute
  that tells the records of a union apart.
- *Plain data* is a value that was decoded without its type: a record is a dict, or a list if it is stored as
  an array, and a set or tuple is a list.
- A *conversion* is a method with ``@tercet.convert``, which turns a stored value into a later version's form.
- A *rewrite* applies the migrations to all stored values in the background (``rewrite``).
- A *hidden* field or attribute is stored, but the active class lacks it, as after a rollback.
- A *fingerprint* is a checksum by which a restarted member recognizes a call (``crash_guard``).
"""
