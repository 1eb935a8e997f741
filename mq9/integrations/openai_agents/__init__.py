"""Runs agents of the OpenAI Agents SDK as tasks: `await me.work(agent_worker(agent))`.

docs/connect/openai-agents.md is the manual.
"""

from mq9.integrations.durable.agent_run import current_approval
from mq9.integrations.durable.budget import Budget
from mq9.integrations.durable.versions import importing

with importing("openai-agents"):
    from mq9.integrations.openai_agents.models import agent_hand_off
    from mq9.integrations.openai_agents.runner import agent_worker, run_agent, run_agent_streamed
    from mq9.integrations.openai_agents.tools import agent_tool

__all__ = [
    "Budget",
    "agent_hand_off",
    "agent_tool",
    "agent_worker",
    "current_approval",
    "run_agent",
    "run_agent_streamed",
]
