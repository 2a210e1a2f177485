"""Force the fallbacks of ``tercet.net.common.portable`` in every process that has this directory on its path.

``OTHER_PLATFORM`` is a JSON object: ``platform`` is a value of ``sys.platform``, ``missing`` lists modules
and attributes to hide, and ``syncs`` is a file that gets one line per F_FULLFSYNC. Only that module sees the
changes, because Trio and the standard library still run on Linux.
"""

import builtins
import errno
import importlib
import json
import os

# A simulated command has the test's path, but not its environment. ``site`` ignores this error.
if "OTHER_PLATFORM" not in os.environ:
    raise ModuleNotFoundError(name="sitecustomize")

SETTINGS = json.loads(os.environ["OTHER_PLATFORM"])
MISSING = frozenset(SETTINGS["missing"])
F_FULLFSYNC = 51


class Module:
    """A view of a module without the missing attributes."""

    def __init__(self, name, **replaced):
        vars(self).update(replaced, _module=importlib.import_module(name))

    def __getattr__(self, name):
        if f"{self._module.__name__}.{name}" in MISSING:
            raise AttributeError(name)
        return getattr(self._module, name)


def without_proc(function):
    def call(path, *args, **options):
        if str(path).startswith("/proc"):
            raise FileNotFoundError(errno.ENOENT, "no /proc", path)
        return function(path, *args, **options)

    return call


def full_fsync(descriptor, command):
    assert command == F_FULLFSYNC
    os.fsync(descriptor)
    with open(SETTINGS["syncs"], "a") as log:
        print(os.readlink(f"/proc/self/fd/{descriptor}"), file=log)


def load(name):
    if name in MISSING:
        raise ModuleNotFoundError(name)
    replaced = {
        "fcntl": {"F_FULLFSYNC": F_FULLFSYNC, "fcntl": full_fsync},
        "importlib": {"import_module": load},
        "os": {"listdir": without_proc(os.listdir)},
        "sys": {"platform": SETTINGS["platform"]},
    }
    return Module(name, **replaced.get(name, {}))


def import_hook(name, globals=None, locals=None, fromlist=(), level=0, real=builtins.__import__):
    if globals is None or globals.get("__name__") != "tercet.net.common.portable" or level or "." in name:
        return real(name, globals, locals, fromlist, level)
    globals["open"] = without_proc(open)
    return load(name)


builtins.__import__ = import_hook
