"""The fields of an agent that the SDK loads at their first use, such as `tools=[lazy(load)]`."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

from agents import Agent, Lazy, Tool, UserError, lazy


def loaded_tools(agent: Agent[Any]) -> list[Tool]:
    """Return the tools of an agent, or none while it has yet to load some."""
    try:
        return agent.tools
    except UserError:
        return []


def copy_with_tools(agent: Agent[Any], change: Callable[[Tool], Tool]) -> Agent[Any]:
    """Return a shallow copy of an agent whose tools pass through `change`, also the lazy ones.

    The copy needs its own private record of the lazy fields, because loading writes to it. `clone`
    would make one, but cannot change a lazy tool, and fails for a subclass with a constructor.
    """

    def changed(entry: Any) -> Any:
        async def load() -> Any:
            found = await entry.resolve()
            return [change(each) for each in (found if isinstance(found, Sequence) else [found])]

        return lazy(load) if isinstance(entry, Lazy) else change(entry)

    own = copy.copy(agent)
    record = own._lazy_config = copy.copy(agent._lazy_config)  # noqa: SLF001  # see above
    if record is not None and "tools" in record.fields:
        record.fields = record.fields | {"tools": tuple(map(changed, record.fields["tools"]))}
        if record.bound_tools is None:
            return own
    own.tools = [change(each) for each in agent.tools]
    return own
