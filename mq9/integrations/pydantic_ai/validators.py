"""Calls the `args_validator` of a tool, and tells whether it has changed the arguments."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from pydantic_ai.tools import RunContext

Validator = Callable[..., Any]


async def validate(validator: Validator, ctx: RunContext[Any], args: dict[str, Any]) -> None:
    """Call a validator, with or without `async`. It raises an error to refuse the arguments."""
    if inspect.isawaitable(result := validator(ctx, **args)):
        await result


async def changes_arguments(
    validator: Validator, ctx: RunContext[Any], args: dict[str, Any]
) -> bool:
    """Call a validator, and return whether it may have changed an argument in place.

    An argument that cannot be copied or compared, such as a client, counts as changed.
    """
    before = None
    with suppress(Exception):
        before = copy.deepcopy(args)
    await validate(validator, ctx, args)
    with suppress(Exception):
        return args != before
    return True
