"""Runs LangGraph graphs as tasks: `await me.work(graph_worker(graph))`.

docs/connect/langgraph.md is the manual.
"""

from mq9.integrations.durable.budget import Budget
from mq9.integrations.durable.versions import importing

with importing("langgraph", "langgraph-prebuilt", "langchain-core"):
    from mq9.integrations.langgraph.checkpoints import TaskSaver
    from mq9.integrations.langgraph.conversation import MESSAGES
    from mq9.integrations.langgraph.tools import agent_tool
    from mq9.integrations.langgraph.worker import INTERRUPT, Graph, graph_worker, run_graph_streamed

__all__ = [
    "INTERRUPT",
    "MESSAGES",
    "Budget",
    "Graph",
    "TaskSaver",
    "agent_tool",
    "graph_worker",
    "run_graph_streamed",
]
