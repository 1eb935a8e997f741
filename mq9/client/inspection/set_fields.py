"""Keeps which fields of the pydantic models in a step's result were set. No IO.

The JSON of a model has all its fields, so each would count as set in the copy. A partial update
with `model_dump(exclude_unset=True)` would then overwrite data with defaults. The row therefore has
an entry `[path, names]` for each model with an unset field. Release 0.7 ignores these entries.
"""

from collections import abc, deque
from collections.abc import Iterable, Iterator
from typing import Any, Final, get_args

from mq9.client.tasks import declared_types as declared

_Path = tuple[str | int, ...]  # names of attributes, and positions in lists and mappings
_SCALARS: Final = (str, int, float, bool, type(None))


def set_fields_in(result: Any) -> list[list[Any]]:
    """Return the entries for a row."""
    return [
        [list(path), sorted(model.model_fields_set)]
        for path, model in _models_in(result, (), frozenset())
        if not model.model_fields_set.issuperset(declared.field_names(type(model)))
    ]


def restore_set_fields(result: Any, entries: list[list[Any]]) -> None:
    """Apply the entries of a row to the result that was read from it."""
    if not entries:
        return
    names_by_path = {tuple(path): names for path, names in entries}
    for path, model in _models_in(result, (), frozenset()):
        if path in names_by_path:
            model.model_fields_set.intersection_update(names_by_path[path])


def _models_in(value: Any, path: _Path, outer_ids: frozenset[int]) -> Iterator[tuple[_Path, Any]]:
    """Yield the pydantic models in a value, each with its path.

    `outer_ids` are the ids of the enclosing values, because a value can contain itself.
    """
    if id(value) in outer_ids:
        return
    if hasattr(type(value), "model_fields_set"):
        yield path, value
        if _has_only_simple_fields(type(value)):
            return
    for name, part in _parts_of(value):
        if not isinstance(part, _SCALARS):
            yield from _models_in(part, (*path, name), outer_ids | {id(value)})


@declared.cached
def _has_only_simple_fields(model: Any) -> bool:
    """Whether no copy of this model can contain another one."""
    has_extras = model.model_config.get("extra") == "allow"
    return not has_extras and all(map(_is_simple, declared.field_types(model).values()))


def _is_simple(kind: Any) -> bool:
    """Whether an annotation permits only scalars, and lists of them."""
    for member in declared.members_of(kind):
        is_list = declared.class_of(member) is list and bool(get_args(member))
        if (get_args(member)[0] if is_list else member) not in _SCALARS:
            return False
    return True


def _parts_of(value: Any) -> Iterable[tuple[str | int, Any]]:
    """Return the parts of a value, each with its name or position.

    The items of a set are left out, because they have no position.
    """
    if declared.has_fields(type(value)):
        return declared.attributes_of(value).items()
    if isinstance(value, abc.Mapping):
        # JSON keeps a text key, and can change any other.
        items = enumerate(value.items())
        return ((key if type(key) is str else index, part) for index, (key, part) in items)
    return enumerate(value) if isinstance(value, list | tuple | deque) else ()
