"""The fields of an answer, as the JSON Schema of its question names them.

Any worker can send a schema, so nothing here relies on its form.
"""

from typing import Any, Final, NamedTuple

# The field in which a client library adds the schema of an agent's input to its report.
INPUT_SCHEMA: Final = "mq9_input_schema"
# This field marks a report that the program has not asked for, and so must replace no other one.
SCHEMA_ONLY: Final = "mq9_schema_only"
# This keyword marks a field whose default the schema does not show, so a form asks for a value.
HIDDEN_DEFAULT: Final = "x-mq9-hidden-default"


class SchemaField(NamedTuple):
    """One property of an object."""

    name: str
    schema: dict[str, Any]  # Its `$ref` is resolved.
    is_required: bool


def fields_in(root: dict[str, Any] | None) -> list[SchemaField]:
    """Return the properties in their order. A schema of anything but an object has none."""
    schema = resolved(root, root)
    required = list_at(schema, "required")
    return [
        SchemaField(name, resolved(each, root), name in required)
        for name, each in _as_object(schema.get("properties")).items()
    ]


def resolved(schema: object, root: object) -> dict[str, Any]:
    """Return a part of `root`, together with the keywords to which its `$ref` points."""
    own = dict(_as_object(schema))
    start, *path = str(own.pop("$ref", "")).split("/")
    if start != "#":
        return own
    target = _as_object(root)
    for name in path:
        target = _as_object(target.get(name))
    return target | own


def list_at(schema: dict[str, Any], keyword: str) -> list[Any]:
    """Return the list of a keyword such as `enum`, or an empty one."""
    value = schema.get(keyword)
    return value if isinstance(value, list) else []


def _as_object(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
