"""Values of declared types, and their encoding. Nothing here knows about state machines or rows.

``records`` describes a record class once, and ``type_rules`` has the one function that walks an annotation.
Every rule uses those two. ``codec`` encodes stored values, and ``arguments`` those of a call, in which
``binary`` finds text that stands for bytes. ``models`` and ``constraints`` add Pydantic models. ``hints``
evaluates annotations, and ``shape`` describes a type as data that can be stored. ``call_types`` reduces it to
what a member compares with a caller, and ``unknown_attributes`` and ``filled_attributes`` find the values
that their differences would lose.
"""
