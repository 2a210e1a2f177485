#!/usr/bin/env bash
# Software: hypothesis-jsonschema 0.23.3
# Expected: from_schema(schema) generates only values that match the schema.
# Observed: For "type": "boolean" it generates both true and false, ignoring "not", "allOf", "anyOf", "oneOf" and
#   references inside them. Other types work correctly, as do the same keywords with "type" inside "allOf".
# Impact: A field that must be true, such as acceptance of terms, is false in half of the examples, so a test that
#   assumes valid input fails.
# Workaround: Add {"const": true} or {"enum": [...]} next to the type, or move the type into the list: {"allOf":
#   [{"type": "boolean"}, ...]}.
set -euo pipefail
workdir=$(mktemp -d); trap 'rm -rf "$workdir"' EXIT
cannot_run() { echo "cannot run: $1" >&2; exit 2; }

cd "$workdir"
python3 -m venv env && env/bin/pip install -q --disable-pip-version-check hypothesis-jsonschema==0.23.3 hypothesis==6.177.1 jsonschema==4.26.0 ||
  cannot_run "failed to install packages from PyPI"
cat >generate.py <<'PYTHON'
from hypothesis import given, settings
from hypothesis_jsonschema import from_schema
from jsonschema import Draft7Validator


def invalid_values(schema):
    """Return the generated values that do not match the schema."""
    found = set()

    @settings(database=None)
    @given(from_schema(schema))
    def collect(value):
        if not Draft7Validator(schema).is_valid(value):
            found.add(value)

    collect()
    return sorted(found)


yes = {"definitions": {"yes": {"const": True}}}
print(
    invalid_values({"type": "boolean", "not": {"const": False}}),
    invalid_values({"type": "boolean", "allOf": [{"$ref": "#/definitions/yes"}], **yes}),
    invalid_values({"allOf": [{"type": "boolean"}, {"$ref": "#/definitions/yes"}], **yes}),
    invalid_values({"type": "integer", "not": {"const": 0}}),
    sep="; ",
)
PYTHON
seen=$(env/bin/python generate.py) || true
echo "hypothesis-jsonschema 0.23.3, invalid values generated for: boolean and not false; boolean and allOf \"yes\"; allOf boolean" \
  "and \"yes\"; integer and not 0: $seen"
[ "$seen" = "[False]; [False]; []; []" ] || { echo "behavior changed"; exit 1; }
echo "reproduced: generated data does not match its schema"
