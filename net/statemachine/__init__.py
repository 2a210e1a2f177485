"""User state machines: the leader runs a command once, and Raft replicates the rows that it changed.

Layers (``pyproject.toml`` enforces them). A row imports only from the rows below it::

    base                    ``tercet.StateMachine``, from which a user's class derives
    evaluator  standalone   run calls: on the leader, or without a cluster in a unit test
    admin                   list, export, import, rename and delete what is stored
    deployment              activate a new class, and rewrite the values of earlier ones
    calls                   one call: its transaction, its session and its idempotency key
    classes                 what Tercet reads from a user's class, and the mistakes that it rejects
    jobs                    job tables, and the scheduler that assigns their jobs
    evolution               whether an edited class can read the stored state, and how
    declare  errors  rows   ``@command`` and ``field``; the failures of calls; tables and timers as rows

No layer uses an event loop, a clock, a socket or a thread. ``server.machines`` has the tasks that drive them:
the router, the leader, the rollout of versions, and queries.

One command, ``await db.call(Shop.buy, 2)``, takes this path:

1. The client encodes the arguments (``net.values.arguments``), and a member routes the request to the leader.
2. ``evaluator.call_runner`` finds the method in the class's ``classes.definition``. If ``calls.sessions`` or
   ``calls.idempotency`` has the outcome of an earlier try, the caller gets that outcome.
3. ``calls.transaction`` runs the method, as it runs all of a user's commands and queries. The method
   reads rows through ``rows.table``, and ``evolution.conversion`` converts those of earlier classes.
4. ``net.values.codec`` encodes each changed value, and rejects one that would be read back as another value.
5. ``evaluator.entry`` adds the changed rows to the next log entry. If a job table has changed,
   ``jobs.dispatch`` assigns its jobs in the same entry.
6. Raft replicates the entry, and each member applies it in ``core.machine_rows``, which runs no user code.

The leader also writes the served keys into presence tables (``evaluator.presence_feed``).

A class edit takes another path: ``evolution.compatibility`` decides whether the new class can read the stored
state, ``deployment.activation`` makes it the active class, and ``deployment.rewrite`` converts old values.

Terms:

- A *group* is a named, ordered set of rows. A state machine is stored in several, such as one for its timers.
- A *migration* is what one deployment does to older stored values: its conversions, and then the defaults of
  its new attributes. A *stamp* at the start of a stored value records which migrations it has had.
- A *shape* describes the structure of a type, and refers to no class.
- A *suspect* is a call, timer, upgrade or conversion during which this member has stopped. The member gives
  it up after a second stop.
- The *active schema* is the stored description of the class that may serve a state machine
  (``evolution.schema``). To *activate* a class is to make it that class.
- A *model* is a Pydantic model. Its validators run on new values, but not on stored ones (``values.models``).
- A *record* is a value with attributes, such as a dataclass, a Struct or a model. A *tag* is the attribute
  that tells the records of a union apart.
- *Plain data* is a value that was decoded without its type: a record is a dict, or a list if it is stored as
  an array, and a set or tuple is a list.
- A *conversion* is a method with ``@tercet.convert``, which turns a stored value into a later version's form.
- A *rewrite* applies the migrations to all stored values in the background (``deployment.rewrite``).
- A *hidden* field or attribute is stored, but the active class lacks it, as after a rollback.
- A *fingerprint* is a checksum by which a restarted member recognizes a call (``calls.crash_guard``).
"""
