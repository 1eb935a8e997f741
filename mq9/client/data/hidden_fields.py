"""Finds the fields that a pydantic model keeps out of its JSON: secret and excluded ones."""

import logging
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final, get_args, get_origin

log = logging.getLogger("mq9.client")

_MODELS_MAX: Final = 1024  # in the cache; a function can define a new class in each run


def is_secret(kind: Any) -> bool:
    """Whether this is a class such as `SecretStr`, whose JSON is a row of asterisks."""
    return hasattr(get_origin(kind) or kind, "get_secret_value")


def is_excluded(model: type, name: str) -> bool:
    """Whether a class has declared this field with `exclude=True`."""
    field = getattr(model, "model_fields", {}).get(name)
    return field is not None and field.exclude is True


def has_own_serializer(model: Any, name: str) -> bool:
    """Whether the program may have told the model how to write this field."""
    decorators = model.__pydantic_decorators__
    has_method = any(
        name in each.info.fields or "*" in each.info.fields
        for each in decorators.field_serializers.values()
    )
    is_annotated = any(
        type(each).__name__.endswith("Serializer") for each in model.model_fields[name].metadata
    )
    is_configured = decorators.model_serializers or model.model_config.get("json_encoders")
    return bool(has_method or is_annotated or is_configured)


def is_hidden(model: Any, name: str) -> bool:
    """Whether the JSON of a pydantic model lacks the value of this field."""
    if is_excluded(model, name):
        return True
    has_secret = any(map(is_secret, _parts_of(model.model_fields[name].annotation)))
    return has_secret and not has_own_serializer(model, name)


@lru_cache(maxsize=_MODELS_MAX)
def warn_of_hidden_fields(model: type) -> None:
    """Log once for each class what the receiver of such a value does not get."""
    models: list[Any] = [model] if _is_model(model) else []
    hidden = []
    for each in models:  # the list grows
        for name, field in each.model_fields.items():
            if is_hidden(each, name):
                hidden.append(f"{each.__name__}.{name}")
            inner = filter(_is_model, _parts_of(field.annotation))
            models.extend(one for one in inner if one not in models)
    if hidden:
        log.warning(
            "the JSON of a %s lacks the value of %s, which is secret or excluded",
            model.__name__,
            ", ".join(hidden),
        )


def _is_model(kind: Any) -> bool:
    return isinstance(kind, type) and hasattr(kind, "model_fields")


def _parts_of(annotation: Any) -> Iterator[Any]:
    """Yield an annotation with its arguments at any depth."""
    yield annotation
    for each in get_args(annotation):
        yield from _parts_of(each)
