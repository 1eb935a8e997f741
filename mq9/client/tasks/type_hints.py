"""Reads single annotations of the functions of a program. No IO.

The other annotations often need names that exist only for type checkers, so they must stay
unevaluated. They are text with `from __future__ import annotations`. Without it, Python
evaluates all of them as soon as somebody reads one.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, get_type_hints

# An AttributeError comes from a submodule that only type checkers import.
MISSING_NAME: Final = (NameError, AttributeError)
IMPORT_ADVICE: Final = (
    "mq9 converts values to this type, so import it in the module, outside of `if TYPE_CHECKING`"
)

signature_of = partial(inspect.signature, annotation_format=Format.FORWARDREF)
annotations_of = partial(get_annotations, format=Format.FORWARDREF)


def resolve(annotation: Any, function: Callable[..., Any]) -> Any:
    """Evaluate one annotation of this function. Raises one of MISSING_NAME."""
    if isinstance(annotation, type):
        return annotation
    definition = _definition_of(function)
    type_parameters = {each.__name__: each for each in getattr(definition, "__type_params__", ())}
    holder = SimpleNamespace(__annotations__={"value": annotation})
    return get_type_hints(
        holder, getattr(definition, "__globals__", {}), type_parameters, include_extras=True
    )["value"]


def _definition_of(function: Any) -> Any:
    """Return the function in whose source the annotations of a callable are."""
    function = inspect.unwrap(function)
    if isinstance(function, partial):
        return _definition_of(function.func)
    if inspect.isroutine(function):
        return function
    if inspect.isclass(function):
        return _definition_of(
            function.__init__ if inspect.isfunction(function.__init__) else function.__new__
        )
    return _definition_of(type(function).__call__)
