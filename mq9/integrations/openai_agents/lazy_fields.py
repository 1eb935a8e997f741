"""The fields of an agent that the SDK loads at their first use, such as `tools=[lazy(load)]`."""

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

    own = copy.copy(agent)
    record = own._lazy_config = copy.copy(agent._lazy_config)  # noqa: SLF001  # see above
    if record is not None and "tools" in record.fields:
        entries = tuple(_changed(each, change) for each in record.fields["tools"])
        record.fields = record.fields | {"tools": entries}
        if record.bound_tools is None:  # `agent.tools` raises an error until they are loaded.
            return own
    own.tools = [change(each) for each in agent.tools]
    return own


def _changed(entry: Any, change: Callable[[Tool], Tool]) -> Any:
    """Apply `change` to a tool now, or to the tools of a lazy entry when they are loaded."""
    if not isinstance(entry, Lazy):
        return change(entry)

    async def load() -> Any:
        found = await entry.resolve()
        tools = found if isinstance(found, Sequence) else [found]
        return [change(each) for each in tools]

    return lazy(load)
