"""Runs agents of Pydantic AI as tasks: `await me.work(agent_worker(agent))`.

docs/connect/pydantic-ai.md is the manual.

runner.py        the entry points, which add two capabilities to each run
durability.py    the innermost one, an engine for durable execution: tools and the operations of
                 capabilities are steps
models.py        model requests are steps
arguments.py     whether a validator has changed the arguments of a tool
supervisor.py    the outermost one: approvals, the verdicts of hooks, and what pages and the
                 conversation get
history.py       messages as the items of a conversation
"""

from mq9.integrations.durable.agent_run import current_approval
from mq9.integrations.durable.budget import Budget
from mq9.integrations.durable.versions import importing

with importing("pydantic-ai-slim"):
    from mq9.integrations.pydantic_ai.runner import (
        agent_hand_off,
        agent_tool,
        agent_worker,
        run_agent,
        run_agent_streamed,
    )

__all__ = [
    "Budget",
    "agent_hand_off",
    "agent_tool",
    "agent_worker",
    "current_approval",
    "run_agent",
    "run_agent_streamed",
]
