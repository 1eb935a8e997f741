"""Capability discovery: find an agent by its abilities, and send it a task, without knowing its name.

Three agents register descriptions of their abilities. A customer describes what it needs, with different
words, and sends its task to the mailbox of the best match. After its task, this agent leaves the registry. So
the customer finds the second best agent for its next task.

    python docs/examples/capability_discovery.py [URL]
"""

import asyncio
import os
import sys

import mq9

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")
ABILITIES = {
    "lex": "Translates French legal contracts into English",
    "poly": "Translates short texts between all European languages",
    "monet": "Paints landscapes in oil on canvas",
}
NEED = "somebody who puts an agreement with a company in Paris into English"


async def serve(url: str, tag: str, name: str, all_registered: asyncio.Barrier) -> None:
    """An agent: register, do one task, and leave the registry."""
    started = asyncio.Event()

    async def work(page: str) -> str:
        started.set()
        return f"{name} has finished {page}"

    async with (
        mq9.connect(url) as client,
        client.agent(f"{name}.{tag}", ABILITIES[name], card={"tags": [tag]}) as me,
    ):
        await all_registered.wait()
        async with me.work(work):
            await started.wait()


async def delegate(customer: mq9.Client, tag: str, page: str) -> str:
    """Give a task to the best agent, wait for the result, and return the name of the agent.

    Without the tag, `customer.submit(mq9.Capability(NEED), page)` would be sufficient.
    """
    agents = await customer.agent_discover(NEED, tags=[tag])
    names: list[str] = [agent["name"].partition(".")[0] for agent in agents]
    print(f"customer: found {', '.join(names)}, best first")
    task = await customer.submit(agents[0]["mailbox"], page)
    print(f"customer: {await task.result()}")
    return names[0]


async def main(url: str = URL) -> None:
    """Three agents and a customer."""
    async with mq9.connect(url) as customer, asyncio.TaskGroup() as tasks:
        # a unique tag for the agents of this run
        tag = (await customer.mailbox_create(ttl_s=3600)).send_address
        all_registered = asyncio.Barrier(1 + len(ABILITIES))
        agents = {
            name: tasks.create_task(serve(url, tag, name, all_registered)) for name in ABILITIES
        }
        await all_registered.wait()
        helpers = []
        for page in ("page 1", "page 2"):
            helpers.append(await delegate(customer, tag, page))
            await agents[helpers[-1]]  # wait until it has left the registry
        for agent in agents.values():
            agent.cancel()
    print(f"result: found by ability: {', then '.join(helpers)}")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
