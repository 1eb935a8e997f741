"""Runs a graph for the tasks of a mailbox: `python graph_agent.py URL ADDRESS DATABASE [hang]`.

The graph asks two questions. With `hang`, its last node never ends, so that a test can kill the program there.
"""

import asyncio
import operator
import sys
from typing import Annotated, TypedDict

from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import END, START, StateGraph
from langgraph.types import interrupt

import mq9
from mq9.integrations.langgraph import graph_worker


class State(TypedDict, total=False):
    """The state of the graph. `steps` contains one entry for each finished node."""

    topic: str
    steps: Annotated[list[str], operator.add]


def collect(state: State) -> State:
    return {"steps": [f"facts about {state['topic']}"]}


def clarify(state: State) -> State:
    return {"steps": [interrupt("Go on?"), interrupt("Go on?")]}


async def write(state: State) -> State:
    sys.stdout.write("writing\n")
    sys.stdout.flush()
    if "hang" in sys.argv:
        await asyncio.Event().wait()
    return {"steps": ["report"]}


async def main(url: str, address: str, database: str) -> None:
    builder = StateGraph(State)
    for node in (collect, clarify, write):
        builder.add_node(node)
    builder.add_edge(START, "collect").add_edge("collect", "clarify").add_edge(
        "clarify", "write"
    ).add_edge("write", END)
    async with (
        AsyncSqliteSaver.from_conn_string(database) as checkpointer,
        mq9.connect(url) as client,
    ):
        await client.work(address, graph_worker(builder.compile(checkpointer=checkpointer)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:4]))
