"""Makes an agent of any framework durable. docs/connect/any-framework.md shows how to use it.

    model = AsyncOpenAI(http_client=recorded(httpx.AsyncClient()))  # each request is a step

    @tool(approve=True)  # each call is a step, after a person's yes
    async def refund(order: int) -> str: ...

Every framework reaches its model through an HTTP client, and its tools through functions. If both
are steps, a replay gives the framework the same responses and results, and it takes the same path.

    clients.py, tools.py   the two wrappers
    callers.py             finds the task of a call, and bridges threads and event loops
    recorder.py            makes the steps of one run
    stalls.py              lets a run suspend while its running steps wait for an answer
    requests.py            what identifies a request, and what is stored of its response
    model_formats.py       the text, the token counts and the end of a model's response
"""

from mq9.integrations.durable.budget import Budget
from mq9.integrations.recorded.clients import recorded
from mq9.integrations.recorded.tools import tool

__all__ = ["Budget", "recorded", "tool"]
