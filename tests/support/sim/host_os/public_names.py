"""Print the public names of the modules and classes that the arguments name, one qualified name per line.

This is a script, because the libraries that other tests import add attributes to the standard library.
"""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Iterator
from types import ModuleType


def public_names(owner_name: str) -> Iterator[str]:
    """Yield the functions, methods and classes. Constants and exceptions cannot reach the system."""
    try:
        owner = pkgutil.resolve_name(owner_name)
    except (ImportError, AttributeError):  # this version or build lacks it
        return
    if not isinstance(owner, ModuleType | type):
        return
    for name in dir(owner):
        value = getattr(owner, name, None)
        is_exception = isinstance(value, type) and issubclass(value, BaseException)
        if callable(value) and not is_exception and not name.startswith("_"):
            yield f"{owner_name}.{name}"


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        print(*public_names(argument), sep="\n")
