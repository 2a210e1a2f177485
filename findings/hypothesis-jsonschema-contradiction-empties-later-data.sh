#!/usr/bin/env bash
# Software: hypothesis-jsonschema 0.23.3
# Expected: The output of from_schema(schema) depends only on that schema.
# Observed: It also depends on earlier schemas. After a schema with an unsatisfiable field, whose `then` and `else`
#   contradict its type, nearly every object is {} and every list is [] until the process exits. The library returns its
#   shared "matches nothing" object to code that mutates it, and afterward mistakes the empty schema, which matches
#   everything, for that object. A validator accepts such a field; the field just can never be present.
# Impact: Later tests in the same run pass after a single example without testing anything.
# Workaround: Add a test that from_schema({"type": "array"}) generates more than []. If it fails, look for
#   contradictions around `if`.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check hypothesis-jsonschema==0.23.3 hypothesis==6.177.1 jsonschema==4.26.0 ||
  cannot_run "failed to install packages from PyPI"
cat >generate.py <<'PYTHON'
from hypothesis import given, settings
from hypothesis_jsonschema import from_schema

order = {"type": "object", "properties": {"amount": {"type": "integer"}}, "additionalProperties": False}
port = {"type": "string", "if": {"pattern": "^[0-9]"}, "then": {"type": "integer"}, "else": {"type": "null"}}
server = {"type": "object", "properties": {"port": port}}


def generate(schema):
    """Return "many" if the schema generates several distinct values, otherwise the only value."""
    values = []

    @settings(database=None)
    @given(from_schema(schema))
    def test(value):
        values.append(str(value))

    test()
    return "many" if len(set(values)) > 1 else values[0]


print("orders", generate(order), "lists", generate({"type": "array"}), end="; ")
generate(server)
print("orders", generate(order), "lists", generate({"type": "array"}))
PYTHON
seen=$(env/bin/python generate.py) || true
echo "hypothesis-jsonschema 0.23.3, generated data before and after using a schema with a contradiction: $seen"
[ "$seen" = "orders many lists many; orders {} lists []" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: one schema empties the generated data of all later schemas"
