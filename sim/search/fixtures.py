"""Treat each run of a simulated test as a test of its own: set its fixtures up, and tear them down after it.

pytest has no public way to do that. This module is the only one that uses its internals. It works in the same
way in the user's process and in a child of the fork server, so that a test has the same verdict in both.
"""

from __future__ import annotations

import dis
import inspect
import shutil
import sys
import unittest
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import CodeType, FunctionType, GeneratorType
from typing import Any, Final, NamedTuple
from unittest import mock

import pytest
from _pytest.unraisableexception import collect_unraisable

from tercet.net.common.exception_groups import only_leaf

from ..engine.origins import is_test_runner
from ..host_os import patches
from .runs import Output
from .variables import is_own_module

__tracebackhide__ = True  # pytest shows only the test's frames

#: With these exceptions, a test ends without having failed.
_SKIP_EXCEPTIONS: Final = (pytest.skip.Exception, pytest.xfail.Exception, unittest.SkipTest)
#: The functions of pytest's fixtures that affect only their own process. The last supplies a parameter.
_PRIVATE_FIXTURES: Final = frozenset(
    {"tmp_path", "tmp_path_factory", "monkeypatch", "caplog", "capsys", "capfd", "recwarn", "subtests",
     "get_direct_param_fixture_func"}
)  # fmt: skip


class ItemChanges(NamedTuple):
    """The data that a forked run has recorded in its pytest item, in picklable form."""

    expected_failures: list[pytest.Mark]  # the marks ``xfail``
    properties: list[tuple[str, str]]  # from ``record_property``


class _Subtests:
    """Replaces pytest's fixture ``subtests``, which would report a failure without failing the run."""

    @contextmanager
    def test(self, msg: str | None = None, **parameters: object) -> Iterator[None]:
        """Name the subtest in an error of the body, which ends the run."""
        try:
            yield
        except Exception as error:
            error.add_note(f"The subtest was: {msg or ''} {parameters or ''}".rstrip())
            raise


class Fixtures:
    """The function-scoped fixtures of one pytest item.

    pytest sets them up before it calls the test. Each run then calls ``set_up``, and either ``tear_down`` or
    ``discard``.
    """

    def __init__(self, item: Any) -> None:
        self._item = item  # a ``pytest.Function``
        #: False from a teardown until the next ``set_up``.
        self._are_set_up = True

    def set_up(self) -> dict[str, Any]:
        """Return the item's fixtures and parameters by name. Set them up anew if they were torn down.

        The errors of fixtures propagate.
        """
        if not self._are_set_up:
            # Set the flag first, so that ``discard`` also cleans up after a setup that fails halfway.
            self._are_set_up = True
            self._set_up_again()
        values: dict[str, Any] = self._item.funcargs
        # pytest has this class since version 9. With an empty tuple, ``isinstance`` matches nothing.
        subtests_class = getattr(pytest, "Subtests", ())
        if isinstance(values.get("subtests"), subtests_class):
            return values | {"subtests": _Subtests()}
        return values

    def _set_up_again(self) -> None:
        """Empty ``tmp_path``, and let pytest set up all fixtures that were torn down."""
        request = self._item._request
        for name, definition in list(request._fixture_defs.items()):
            # A teardown clears the cached value. Fixtures of a wider scope still have theirs.
            if definition.cached_result is None:
                # pytest skips the setup of a fixture that is in either of these dictionaries.
                del request._fixture_defs[name]
                self._item.funcargs.pop(name, None)
        for definition in map(_fixture_of, self._finalizers()):
            if _is_tmp_path(definition):
                _empty_directory(definition.cached_result[0])  # the fixture's value
        request._fillfixtures()
        # A new ``caplog`` still has the previous run's records, because pytest keeps them with the item.
        if "caplog" in request._fixture_defs:
            request.getfixturevalue("caplog").clear()

    def tear_down(
        self, run_error: BaseException | None, checked_names: Collection[str] | None = None
    ) -> BaseException | None:
        """End a run as pytest ends a test: report its outcome to the plugins, and tear the fixtures down.

        Args:
            run_error: The error of the run itself, or None if it has passed.
            checked_names: The fixtures whose errors count. None means all.

        Returns:
            The first of the errors of the run, the plugins and the fixtures, with the others in its notes.
            None if there is none.

        Raises:
            BaseException: ``run_error``, if the run has skipped the test.
        """
        if run_error is not None and isinstance(only_leaf(run_error), _SKIP_EXCEPTIONS):
            raise only_leaf(run_error)
        first_error = self._report_outcome(run_error)
        for name, error in self._call_finalizers():
            if checked_names is not None and name not in checked_names:
                continue
            source = "A finalizer of the test" if name is None else f"The teardown of the fixture {name}"
            if first_error is None:
                error.add_note(f"{source} raised this after the run.")
                first_error = error
            else:
                first_error.add_note(f"{source} also failed: {type(error).__name__}: {error}")
        return first_error

    def discard(self) -> None:
        """Tear down fixtures that no complete run has used. Ignore errors, such as "was not called"."""
        if self._are_set_up:
            self._report_outcome(None)
            self._call_finalizers()

    def _report_outcome(self, run_error: BaseException | None) -> BaseException | None:
        """Pass the outcome of a run through pytest's hook for reports, and return the run's error or None.

        A fixture may read that report in its teardown, and a plugin for soft assertions may make it fail.

        If the run has passed but a plugin has failed its report, the result is a new ``AssertionError``.
        """

        def repeat_outcome() -> None:
            if run_error is not None:  # pytest would take long to format the real traceback
                pytest.fail(f"the run has failed with {type(run_error).__name__}", pytrace=False)

        call = pytest.CallInfo.from_call(repeat_outcome, when="call")
        # The mark ``xfail`` is about the whole search. Without this, a strict one would fail a passing run.
        with mock.patch.object(self._item.config.option, "runxfail", True, create=True):
            report = self._item.ihook.pytest_runtest_makereport(item=self._item, call=call)
        if run_error is None and report.failed:
            return AssertionError(report.longreprtext)
        return run_error

    def _finalizers(self) -> list[Callable[[], object]]:
        """Return pytest's own list of the functions that tear the item down, in the order of setup."""
        finalizers: list[Callable[[], object]] = self._item.session._setupstate.stack[self._item][0]
        return finalizers

    def _call_finalizers(self) -> list[tuple[str | None, BaseException]]:
        """Tear the fixtures down in reverse order, and return their errors.

        Each error comes with the name of its fixture, or with None for a finalizer that the test has added.
        """
        self._are_set_up = False
        finalizers = self._finalizers()
        errors: list[tuple[str | None, BaseException]] = []
        for finalizer in finalizers[::-1]:
            definition = _fixture_of(finalizer)
            # ``tmp_path`` is only emptied between runs. A new one would have another name, which could make
            # two runs with the same plan differ.
            if _is_tmp_path(definition) or finalizer == self._item.teardown:
                continue
            finalizers.remove(finalizer)
            try:
                finalizer()
            except (Exception, BaseExceptionGroup, pytest.fail.Exception) as error:
                errors.append((None if definition is None else definition.argname, error))
        # During a run, the simulator replaces functions such as ``time.time``. If the test used
        # ``monkeypatch`` on one, that fixture has saved the simulator's replacement as the original, and its
        # teardown has just installed it again. Restore the real function.
        patches.remove_leftovers()
        return errors

    # -- captured output --------------------------------------------------------------------------

    def take_log(self) -> str:
        """Remove and return the log that pytest has captured for the test's report."""
        plugin = self._item.config.pluginmanager.get_plugin("logging-plugin")
        if plugin is None:
            return ""
        log: str = plugin.report_handler.stream.getvalue()
        plugin.report_handler.reset()
        return log

    def take_output(self) -> Output:
        """Like ``take_log``, with standard output and error. pytest must be capturing them."""
        captured = self._item.config.pluginmanager.get_plugin("capturemanager").read_global_capture()
        return Output(captured.out, captured.err, self.take_log())

    def add_output(self, output: Output) -> None:
        """Print a run's output, which pytest may capture, and add its log to the test's report."""
        sys.stdout.write(output.stdout)
        sys.stderr.write(output.stderr)
        if output.log:
            plugin = self._item.config.pluginmanager.get_plugin("logging-plugin")
            plugin.report_handler.stream.write(output.log)

    # -- forked runs ------------------------------------------------------------------------------

    def find_possibly_shared(self) -> str | None:
        """Return the name of a fixture that may use a real resource, such as a port or a file, or None."""
        for definition in self._item._request._fixture_defs.values():
            function = definition.func
            if is_test_runner(function.__module__):
                is_private = function.__name__ in _PRIVATE_FIXTURES
            else:  # some installed plugins add a fixture to every test
                is_private = definition._autouse and not is_own_module(function.__module__)
            if not is_private:
                return str(definition.argname)
        return None

    def parameters(self) -> dict[str, object]:
        """Return the values from ``parametrize`` and from the ``params`` of fixtures, by name."""
        return dict(self._item.callspec.params) if hasattr(self._item, "callspec") else {}

    def lasting_values(self) -> list[object]:
        """Return the values of the fixtures that are set up. Between runs, those have a wider scope."""
        results = (definition.cached_result for definition in self._item._request._fixture_defs.values())
        return [result[0] for result in results if result is not None]

    def teardowns(self) -> list[object]:
        """Return the user's functions that run after the test: fixtures with ``yield``, and finalizers."""
        finalizers = list(self._finalizers())
        functions = []
        for definition in self._item._request._fixture_defs.values():
            finalizers += definition._finalizers
            if inspect.isgeneratorfunction(definition.func):
                functions.append(definition.func)
        functions += filter(inspect.isroutine, finalizers)
        return [function for function in functions if is_own_module(function.__module__ or "builtins")]

    @contextmanager
    def rejecting_lost_checks(self) -> Iterator[None]:
        """Reject a forked run, the body, if a fixture of a wider scope was meant to check its effects.

        For example, a module-scoped fixture may assert in its teardown that a mock was never called. That
        teardown happens in another process than the run, so the assertion would pass whatever the run does.

        Raises:
            TypeError: Such a teardown has an assertion, and the run has changed one of its variables.
        """
        old_snapshots = self._snapshot_checked_variables()
        yield
        for key, snapshot in self._snapshot_checked_variables().items():
            if key in old_snapshots and snapshot != old_snapshots[key]:
                fixture, variable = key
                raise TypeError(
                    f"the run has changed {variable}, which the teardown of the fixture {fixture} may check."
                    " That cannot work in a test with commands, servers or a set-up, whose runs happen in"
                    " other processes. Give the fixture the scope 'function'"
                )

    def _snapshot_checked_variables(self) -> dict[tuple[str, str], object]:
        """Return a snapshot of what the teardowns of wider scopes may check, by fixture and variable."""
        snapshots = {}
        for name, definition in self._item._request._fixture_defs.items():
            if definition.scope == "function":
                continue
            for finalizer in definition._finalizers:
                for variable, value in _variables_of_check(finalizer).items():
                    snapshots[name, variable] = _snapshot(value)
        return snapshots

    def report_unraisable_errors(self) -> None:
        """Issue pytest's warning for each exception that Python has ignored, such as one of ``__del__``."""
        config = self._item.config
        if config.pluginmanager.has_plugin("unraisableexception"):
            collect_unraisable(config)

    def item_changes(self) -> ItemChanges:
        """In a forked child, return the marks and properties that the item has after the run."""
        marks = [mark for mark in self._item.own_markers if mark.name == "xfail"]
        properties = [(name, str(value)) for name, value in self._item.user_properties]
        return ItemChanges(marks, properties)

    def apply_item_changes(self, changes: ItemChanges) -> None:
        """In the user's process, add those marks and properties of a forked run that the item lacks."""
        for mark in changes.expected_failures:
            if mark not in self._item.own_markers:
                self._item.own_markers.append(mark)
        known_names = {name for name, _ in self._item.user_properties}
        for name, value in changes.properties:
            if name not in known_names:
                self._item.user_properties.append((name, value))


def _fixture_of(finalizer: Callable[[], object]) -> Any:
    """Return the ``FixtureDef`` that a finalizer of the item tears down, or None for any other function."""
    if isinstance(finalizer, partial):
        owner = getattr(finalizer.func, "__self__", None)
        if isinstance(owner, pytest.FixtureDef):
            return owner
    return None


def _is_tmp_path(definition: Any) -> bool:
    """Return whether a ``FixtureDef`` or None is pytest's own ``tmp_path``."""
    if definition is None:
        return False
    return bool(definition.argname == "tmp_path" and definition.func.__module__ == "_pytest.tmpdir")


def _variables_of_check(finalizer: Callable[[], object]) -> dict[str, object]:
    """Return the local and global variables of a fixture's finalizer, or none if it has no assertion."""
    # pytest tears down a fixture with ``yield`` by passing its generator to a function.
    generator = finalizer.args[-1] if isinstance(finalizer, partial) and finalizer.args else None
    if isinstance(generator, GeneratorType) and generator.gi_frame is not None:
        frame = generator.gi_frame
        if _has_assertion(frame.f_code):
            used_names = frame.f_code.co_names
            used_globals = {name: frame.f_globals[name] for name in used_names if name in frame.f_globals}
            return used_globals | dict(frame.f_locals)
    if isinstance(finalizer, FunctionType) and _has_assertion(finalizer.__code__):
        variables = inspect.getclosurevars(finalizer)
        return {**variables.globals, **variables.nonlocals}
    return {}


def _has_assertion(code: CodeType) -> bool:
    """Return whether code has ``assert`` or ``raise``, or calls a function such as ``assert_not_called``."""
    if any(name.startswith("assert") or name == "fail" for name in code.co_names):
        return True
    return any(instruction.opname == "RAISE_VARARGS" for instruction in dis.get_instructions(code))


def _snapshot(value: object) -> object:
    """Return a value that changes if a number or a container changes, or if a mock is called."""
    if isinstance(value, mock.NonCallableMock):
        return len(value.mock_calls)
    if isinstance(value, dict):
        return [(id(key), id(item)) for key, item in value.items()]
    if isinstance(value, list | set | deque):
        return [id(item) for item in value]
    return id(value)


def _empty_directory(directory: Path) -> None:
    """Delete everything in a directory, without following symbolic links."""
    for path in list(directory.iterdir()):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
