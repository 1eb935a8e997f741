"""The JSON Schema of an annotation, from which callers build a form. No IO.

A schema only describes: the converters of inputs.py decide what fits. It is part of no digest and
of no snapshot, so it can change while a task waits.
"""

import logging
from collections.abc import Iterator
from copy import deepcopy
from typing import Any, Final

import msgspec
from msgspec import inspect

from mq9.client.tasks.annotations import is_pydantic
from mq9.common.config.limits import QUESTION_FORM_BYTES_MAX
from mq9.common.files import exact_json
from mq9.protocol.schema_fields import HIDDEN_DEFAULT, list_at, resolved

log = logging.getLogger("mq9.client")

# The rest is for the envelope of a sealed schema, and its base64.
_BYTES_MAX: Final = QUESTION_FORM_BYTES_MAX * 5 // 8
# An empty field shows what these factories make. No other is called, because it may read a secret.
_EMPTY_FACTORIES: Final = (None, msgspec.NODEFAULT, list, set, frozenset, tuple, dict)


def schema_of(kind: Any, given: dict[str, Any] | None = None) -> dict[str, Any] | None:
    """Return the schema of `kind`, unless it is too large, or says no more than a JSON type.

    A `given` schema takes the place of the generated one.
    """
    try:
        json = exact_json.encode(_with_root_inlined(deepcopy(given) if given else _generate(kind)))
    except Exception as failure:  # noqa: BLE001  # This runs hooks of the program's classes.
        log.debug("%r has no JSON Schema: %s", kind, failure)
        return None
    schema: dict[str, Any] = exact_json.decode(json)
    if len(json) > _BYTES_MAX or schema.keys() <= {"type", "$comment"}:
        return None
    for field in _all_fields(schema):
        if any(each.get("writeOnly") for each in _alternatives(field, schema)):  # A SecretStr.
            _hide_default(field)
    return schema


def remove_private_text(schema: dict[str, Any]) -> None:
    """Remove docstrings, and defaults that can contain free text, such as an API key."""
    for each in _classes(schema):
        each.pop("description", None)
    for field in _all_fields(schema):
        default = field.get("default")
        if not default or not isinstance(default, str | list | dict):
            continue
        if not any(default in list_at(each, "enum") for each in _alternatives(field, schema)):
            _hide_default(field)


def _hide_default(field: dict[str, Any]) -> None:
    if field.get("default") is not None:
        del field["default"]
        field[HIDDEN_DEFAULT] = True


def _classes(schema: dict[str, Any]) -> list[dict[str, Any]]:
    return [schema, *schema.get("$defs", {}).values()]


def _all_fields(schema: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the fields of all classes. Those of a named tuple are its `prefixItems`."""
    fields = []
    for each in _classes(schema):
        fields += [*each.get("properties", {}).values(), *list_at(each, "prefixItems")]
    return [each for each in fields if isinstance(each, dict)]


def _alternatives(field: dict[str, Any], schema: dict[str, Any]) -> list[dict[str, Any]]:
    return [resolved(each, schema) for each in (field, *list_at(field, "anyOf"))]


def _generate(kind: Any) -> dict[str, Any]:
    """Generate the schema. A field that has none gets the empty one, so that the others stay."""
    if not is_pydantic(kind):
        schema = msgspec.json.schema(kind, schema_hook=_schema_of_custom_class)
        _mark_factories(schema, kind)
        return schema
    # The library is optional, but the program has imported it.
    from pydantic import TypeAdapter  # noqa: PLC0415
    from pydantic.json_schema import GenerateJsonSchema  # noqa: PLC0415

    class Quiet(GenerateJsonSchema):
        def emit_warning(self, kind: str, detail: str) -> None:
            """The program has not asked for this schema, so it gets no warnings about it."""

        def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> dict[str, Any]:
            return {}

        def default_schema(self, schema: Any) -> dict[str, Any]:
            field = super().default_schema(schema)
            is_hidden = schema.get("default_factory") not in _EMPTY_FACTORIES
            return field | {HIDDEN_DEFAULT: True} if is_hidden else field

    return TypeAdapter(kind).json_schema(schema_generator=Quiet)


def _mark_factories(schema: dict[str, Any], kind: Any) -> None:
    """Mark the fields whose default a function makes. msgspec gives a class its name as title."""
    computed = {
        (node.cls.__name__, field.encode_name)
        for node in _nodes_in(inspect.type_info(kind), set())
        if isinstance(node, inspect.DataclassType | inspect.StructType)
        for field in node.fields
        if field.default_factory not in _EMPTY_FACTORIES
    }
    for each in _classes(schema):
        class_name = each.get("title", "").partition("[")[0]
        for name, field in each.get("properties", {}).items():
            if (class_name, name) in computed and "default" not in field:
                field[HIDDEN_DEFAULT] = True


def _nodes_in(node: object, seen: set[int]) -> Iterator[inspect.Type]:
    """Yield each type within msgspec's description of a type once, also in a recursive one."""
    if isinstance(node, inspect.Field):
        yield from _nodes_in(node.type, seen)
    elif isinstance(node, tuple):
        for each in node:
            yield from _nodes_in(each, seen)
    elif isinstance(node, inspect.Type) and id(node) not in seen:
        seen.add(id(node))
        yield node
        yield from _nodes_in(msgspec.structs.astuple(node), seen)


def _schema_of_custom_class(_kind: type) -> dict[str, Any]:
    """Permit any value. msgspec would take an empty result for the lack of a schema."""
    return {"$comment": "This class has no schema."}


def _with_root_inlined(schema: dict[str, Any]) -> dict[str, Any]:
    """Replace a `$ref` at the top, where most readers expect `properties`."""
    reference = schema.pop("$ref", None)
    if reference is None:
        return schema
    definitions, name = schema.pop("$defs"), reference.rpartition("/")[2]
    schema = {**definitions[name], **schema}
    is_recursive = exact_json.encode(reference) in exact_json.encode(definitions)
    if not is_recursive:
        del definitions[name]
    return schema | {"$defs": definitions} if definitions else schema
