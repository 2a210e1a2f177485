"""Values of declared types, and their encoding. Nothing here knows about state machines or rows.

``records`` describes a record class once, and ``type_rules`` has the one function that walks an annotation.
Every rule uses those two. ``codec`` encodes stored values, ``arguments`` those of a call, and
``error_attributes`` those of an error. ``round_trip`` checks each by comparing its ``parts`` with a decoded
copy. ``models``, ``constraints`` and ``unset_fields`` add Pydantic models. ``hints`` evaluates annotations,
and ``shape`` describes a type as data that can be stored.

When a value crosses to another program, ``call_types`` reduces each side's shape to its names and types, and
``names`` compares the two. ``unknown_attributes`` and ``filled_attributes`` find the values that the
remaining differences would lose. ``sender_values`` and ``large_integers`` keep those that would change.

Commands, queries and remote methods share ``methods``, which declares one, and ``signatures``, which compares
those of two programs. ``passed_on`` extends those checks to a value that a remote method passes on.
"""
