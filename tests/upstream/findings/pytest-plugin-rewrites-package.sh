#!/usr/bin/env bash
# Software: pytest 9.2.0, with anyio 4.17.0 as the example library
# Expected: If a library registers a pytest plugin through an entry point, pytest rewrites the asserts in the plugin
#   module, as documented. Code under test that imports the library runs it unmodified.
# Observed: pytest rewrites and recompiles every module of the distribution, in every test session on a host where it is
#   installed, whether the plugin is used, unused or disabled with `-p no:NAME`.
# Impact: Code with many asserts is slower under pytest only (by 25% for one of our simulations). This affects only
#   wheel installs: an editable install lists no files, so the library's author does not notice.
# Workaround: Benchmark the installed wheel under pytest. Add PYTEST_DONT_REWRITE to the docstrings of hot modules, or
#   have the plugin remove its package from the rewrite list.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
python3 -m venv "$workdir/env" && "$workdir/env/bin/pip" install -q --disable-pip-version-check pytest==9.2.0 anyio==4.17.0 || exit 2
cd "$workdir"
cat > test_loader.py <<'END'
def test_loader():
    import anyio.streams.buffered  # not the plugin, which is anyio.pytest_plugin
    print("loader:", type(anyio.streams.buffered.__loader__).__name__)
END
loader() { grep -o 'loader: .*' | cut -d' ' -f2; }

alone=$(env/bin/python -c 'import test_loader; test_loader.test_loader()' | loader)
used=$(env/bin/pytest -s -q test_loader.py | loader)
off=$(env/bin/pytest -s -q -p no:anyio test_loader.py | loader)

echo "pytest 9, anyio 4, loader of anyio.streams.buffered: without pytest: $alone; under pytest: $used; with the plugin disabled: $off"
[ "$alone" = SourceFileLoader ] && [ "$used" = AssertionRewritingHook ] && [ "$off" = AssertionRewritingHook ] ||
    { echo "behavior changed"; exit 1; }
echo "reproduced: pytest rewrites the asserts of a plugin's whole distribution"
