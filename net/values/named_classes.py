"""Find the class that another program has named, among those that this program has imported."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")


def subclasses_of(base: type[T]) -> Iterator[type[T]]:
    """Yield the direct and indirect subclasses of a class."""
    for subclass in base.__subclasses__():
        yield subclass
        yield from subclasses_of(subclass)


def find_class(classes: Iterable[type[T]], name: str, modules: Iterable[str]) -> type[T] | None:
    """Return the class with a qualified name, or the last one in its module; None without a clear match.

    Args:
        modules: The names of the modules in which the class is expected, the most likely one first.
    """
    by_module = {each.__module__: each for each in classes if each.__qualname__ == name}
    for module in modules:
        if module in by_module:
            return by_module[module]
    # This program may have the class in another module. Accept that if it is the user's only one.
    user_classes = [each for module, each in by_module.items() if not module.startswith("tercet.")]
    return user_classes[0] if len(user_classes) == 1 else None
