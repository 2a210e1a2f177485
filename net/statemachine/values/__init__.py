"""Values of declared types, and their encoding. Nothing here knows about state machines or rows.

``codec`` encodes stored values, and ``arguments`` those of a call. ``models`` and ``constraints`` add
Pydantic models. ``hints`` evaluates annotations, and ``shape`` describes a type as data that can be stored.
"""
