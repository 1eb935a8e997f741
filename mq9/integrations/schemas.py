"""Compares arguments and answers with a JSON Schema, where a framework shows no class. No IO.

These are no validators: they find only what is certainly wrong.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from mq9.client.data.values import is_plain
from mq9.client.tasks.unread_keys import check_spelling
from mq9.protocol.schema_fields import list_at, resolved

Schema = dict[str, Any]
# Pydantic converts no value of another type to these.
_EXACT_TYPES: Final = {"string": str, "object": dict, "array": list}


def takes_arguments(schema: Schema, arguments: Any) -> bool:
    """Return False if a required parameter is missing, or has a value of another kind."""
    if not isinstance(arguments, dict):
        return False
    for name, field in schema.get("properties", {}).items():
        types = _types_of(field, schema)
        classes = tuple(_EXACT_TYPES.get(each, object) for each in types)
        if name in arguments and not isinstance(arguments[name], classes):
            return False
        # A strict schema requires all parameters, and omits the default None.
        has_default = "default" in resolved(field, schema) or "null" in types
        if name not in arguments and name in list_at(schema, "required") and not has_default:
            return False
    return True


class Completed(NamedTuple):
    """The arguments of a call together with the defaults that its tool would add."""

    arguments: Any
    # The other parameters that the call leaves out, such as those with a factory or a secret.
    left_to_tool: tuple[str, ...] = ()

    def fields(self, arguments_name: str) -> dict[str, Any]:
        """Return the fields of a question."""
        others = {"left_to_tool": list(self.left_to_tool)} if self.left_to_tool else {}
        return {arguments_name: self.arguments, **others}


def with_defaults(arguments: Any, schemas: Iterable[Schema]) -> Completed:
    """Complete a call. If the schemas of the tools with its name disagree, no default is known."""
    results = []
    for schema in schemas:
        left_out: list[str] = []
        completed = _completed(arguments, schema, schema, "", left_out)
        results.append(Completed(completed, tuple(left_out)))
    is_known = results and all(each == results[0] for each in results)
    return results[0] if is_known else Completed(arguments)


def _completed(value: Any, schema: object, root: Schema, path: str, left_out: list[str]) -> Any:
    """Return a value with its defaults. `left_out` gets the paths of the fields that it lacks."""
    members = [each for each in _members_of(schema, root) if _can_describe(each, value)]
    if len(members) != 1:
        return value

    def inner(name: str | int, its_schema: object) -> Any:
        return _completed(value[name], its_schema, root, f"{path}{name}.", left_out)

    if isinstance(value, list):
        by_position, others = list_at(members[0], "prefixItems"), members[0].get("items")
        return [
            inner(at, by_position[at] if at < len(by_position) else others)
            for at in range(len(value))
        ]
    fields = {name: resolved(each, root) for name, each in members[0].get("properties", {}).items()}
    others = members[0].get("additionalProperties")
    completed = {name: inner(name, fields.get(name, others)) for name in value}
    for name, field in fields.items():
        if name in value:
            continue
        if "default" in field and is_plain(field["default"]) and not _is_secret(field, root):
            completed[name] = field["default"]
        else:
            left_out.append(path + name)
    return completed


def _can_describe(member: Schema, value: Any) -> bool:
    """Whether a list or an object can be of this member of a union. A tag tells classes apart."""
    types = list_at(member, "type") or [member.get("type")]
    if not isinstance(value, dict):
        return isinstance(value, list) and "array" in types
    fields = member.get("properties", {})
    has_other_tag = any(
        isinstance(fields.get(name), dict) and fields[name].get("const", item) != item
        for name, item in value.items()
    )
    return ("object" in types or bool(fields)) and not has_other_tag


def _is_secret(field: Schema, root: Schema) -> bool:
    return any(each.get("writeOnly") for each in (field, *_members_of(field, root)))


def takes_text(schema: Schema) -> bool:
    """Return whether a string can fit the schema."""
    return not {"string", ""}.isdisjoint(_types_of(schema, schema))


def check_keys(value: Any, schema: Schema, root: Schema, place: str = "$") -> None:
    """Raise ValueError if an object has a mistyped key in place of a field."""
    members = [each for each in _members_of(schema, root) if each.get("type") != "null"]
    if len(members) != 1:
        return
    fields = members[0].get("properties", {})
    if isinstance(value, list):
        for index, item in enumerate(value):
            check_keys(item, members[0].get("items", {}), root, f"{place}[{index}]")
    elif isinstance(value, dict):
        missing = [name for name in fields if name not in value]
        unknown = [name for name in value if name not in fields]
        if not members[0].get("additionalProperties"):
            check_spelling(missing, unknown, place)
        for name in value.keys() & fields.keys():
            check_keys(value[name], fields[name], root, f"{place}.{name}")


def _members_of(schema: object, root: Schema) -> list[Schema]:
    own = resolved(schema, root)
    return [resolved(each, root) for each in list_at(own, "anyOf") + list_at(own, "oneOf")] or [own]


def _types_of(schema: object, root: Schema) -> list[str]:
    """Return the JSON types of a schema. An empty name stands for any type."""
    return [
        name
        for member in _members_of(schema, root)
        for name in list_at(member, "type") or [member.get("type", "")]
    ]
