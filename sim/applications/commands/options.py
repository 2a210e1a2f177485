"""The options of the ``python`` program, and the variables that stand for them.

All commands run in one real interpreter, so an option that configures its C code is an ``Escape``.

Source: "Command line and environment" in Python's documentation.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NoReturn

from ...engine.escape_guard import refuse

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: The options without a value that are simulated, or that have no effect on a program, like -d and -q.
_SIMULATED_LETTERS: Final = "BdEIPqRsSuV"
_LETTERS_WITH_VALUE: Final = "cmWX"
#: For these variables and ``_REFUSED_SWITCHES``, the value "0" is the same as none.
_LETTER_BY_VARIABLE: Final = {
    "PYTHONDONTWRITEBYTECODE": "B",
    "PYTHONNOUSERSITE": "s",
    "PYTHONUNBUFFERED": "u",
}
_REFUSED_SWITCHES: Final = (
    "PYTHONINSPECT", "PYTHONOPTIMIZE", "PYTHONPERFSUPPORT", "PYTHONPROFILEIMPORTTIME", "PYTHONTRACEMALLOC",
    "PYTHONVERBOSE",
)  # fmt: skip
_REFUSED_VARIABLES: Final = (
    "PYTHONHOME", "PYTHONNODEBUGRANGES", "PYTHONPLATLIBDIR", "PYTHONUSERBASE", "PYTHONWARNDEFAULTENCODING",
    "PYTHON_CONTEXT_AWARE_WARNINGS", "PYTHON_CPU_COUNT", "PYTHON_GIL", "PYTHON_LAZY_IMPORTS",
    "PYTHON_THREAD_INHERIT_CONTEXT",
)  # fmt: skip
_REFUSED_EXTENDED_OPTIONS: Final = (
    "context_aware_warnings", "cpu_count", "gil", "importtime", "lazy_imports", "no_debug_ranges", "perf",
    "perf_jit", "thread_inherit_context", "tracemalloc", "warn_default_encoding",
)  # fmt: skip
_REASON: Final = "all commands run in the test's interpreter, which has already started; remove it"
#: Python has read this variable of the real process when it started.
_REAL_HASH_SEED: Final = os.environ.get("PYTHONHASHSEED")


@dataclass
class Options:
    """How a command's Python is configured."""

    #: The options without a value, such as "u", including those that variables or other options imply.
    letters: set[str] = field(default_factory=set)
    #: The values of -W, in order.
    warnings: list[str] = field(default_factory=list)
    #: The values of -X, as in ``sys._xoptions``.
    extended: dict[str, str | bool] = field(default_factory=dict)
    #: The variables for Python that are neither empty nor disabled by -E.
    variables: dict[str, str] = field(default_factory=dict)

    def setting(self, extended_option: str, variable: str) -> str | None:
        """Return a value that either -X or a variable can give, or None. Without a value, -X gives "1"."""
        value = self.extended.get(extended_option, self.variables.get(variable))
        if isinstance(value, bool):
            return "1"
        return value

    @property
    def is_development_mode(self) -> bool:
        return self.setting("dev", "PYTHONDEVMODE") is not None


def parse_options(arguments: Sequence[str], environment: Mapping[str, str]) -> tuple[Options, list[str]]:
    """Return the options at the start of Python's arguments, and the remaining arguments.

    If the program is given with ``-c`` or ``-m``, the first two of those are that option and its value.

    Raises:
        ValueError: An option lacks its value.
        Escape: An option or a variable is not simulated.
    """
    options = Options()
    remaining = _read_arguments(list(arguments), options)
    if "I" in options.letters:  # the isolated mode implies -E, -P and -s
        options.letters |= set("EPs")
    if "E" not in options.letters:  # -E makes Python ignore its variables
        _read_variables(environment, options)
    return options, remaining


def _read_arguments(words: list[str], options: Options) -> list[str]:
    """Record the leading options among ``words`` in ``options``, and return the other words."""
    while words and words[0].startswith("-") and words[0] != "-":
        word = words.pop(0)
        if word == "--":
            break
        if word == "--version":
            word = "-V"
        if word.startswith("--"):
            _refuse_option(word)
        program_option = _read_short_options(word, words, options)
        if program_option:  # all later words are arguments of the program
            return [*program_option, *words]
    return words


def _read_short_options(word: str, later_words: list[str], options: Options) -> list[str]:
    """Record the options in one word, which can have several, as in "-uBmhttp.server".

    The value of an option is the rest of the word. If that is empty, the value is the first of
    ``later_words``, and is removed from that list.

    Returns:
        The option that names the program and its value, such as ["-m", "http.server"], or else [].
    """
    for position, letter in enumerate(word[1:], start=1):
        if letter in _LETTERS_WITH_VALUE:
            value = word[position + 1 :] or _pop_value(letter, later_words)
            if letter in "cm":
                return [f"-{letter}", value]
            _record_value(letter, value, options)
            break
        if letter not in _SIMULATED_LETTERS:
            _refuse_option(f"-{letter}")
        options.letters.add(letter)
    return []


def _pop_value(letter: str, words: list[str]) -> str:
    if not words:
        raise ValueError(f"Python's option -{letter} needs a value")
    return words.pop(0)


def _record_value(letter: str, value: str, options: Options) -> None:
    """Record the value of -W or -X."""
    if letter == "W":
        options.warnings.append(value)
        return
    name, has_value, text = value.partition("=")
    if name in _REFUSED_EXTENDED_OPTIONS:
        _refuse_option(f"-X {name}")
    options.extended[name] = text if has_value else True


def _refuse_option(option: str) -> NoReturn:
    refuse(f"python with the option {option}", _REASON)


def _read_variables(environment: Mapping[str, str], options: Options) -> None:
    """Record the variables for Python in ``options``. Fail the run for one that cannot be simulated."""
    for name, value in environment.items():
        if not name.startswith("PYTHON") or not value:
            continue
        options.variables[name] = value
        _require_simulated_variable(name, value)
        if name in _LETTER_BY_VARIABLE and value != "0":
            options.letters.add(_LETTER_BY_VARIABLE[name])
        if name == "PYTHONSAFEPATH":  # any value turns this one on
            options.letters.add("P")


def _require_simulated_variable(name: str, value: str) -> None:
    """Fail the run if a variable would have to configure the real interpreter, which has already started."""
    is_refused_switch_on = name in _REFUSED_SWITCHES and value != "0"
    if name in _REFUSED_VARIABLES or is_refused_switch_on:
        refuse(f"python with {name}={value}", _REASON)
    if name == "PYTHONHASHSEED" and value not in ("random", _REAL_HASH_SEED):
        refuse(f"python with {name}={value}", f"{_REASON}, or start the test with the same value")
