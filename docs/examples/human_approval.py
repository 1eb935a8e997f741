"""Human approval: an agent needs the approval of a person for an irreversible action.

The agent sends an urgent request to the mailbox of the person, with an address for the reply and a deadline.
After the deadline, the request expires, and the agent does nothing. A person needs two commands: `mq9 watch`
prints the requests, and `mq9 send` sends the reply. By default, the program runs these commands itself. With
--person, you are the person: open another terminal and follow the instructions.

    python docs/examples/human_approval.py [--person] [--deadline SECONDS] [URL]
"""

import argparse
import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE

import mq9
from mq9 import Priority

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")
MQ9 = [sys.executable, "-m", "mq9.cli"]  # the command `mq9`, which may not be on the path


async def request_approval(agent: mq9.Client, person: str, question: str, deadline_s: float) -> str:
    """Send the request, and return the reply of the person; "" if there is no reply before the deadline."""
    replies = await agent.mailbox_create(ttl_s=3600)
    text = f"{question} To reply: mq9 send {replies.send_address} yes"
    await agent.send(
        person,
        text,
        priority=Priority.URGENT,
        ttl_s=deadline_s,
        headers={"reply-to": replies.send_address},
    )
    try:
        async with asyncio.timeout(deadline_s):
            async for reply in agent.consume(replies, group_name="agent"):
                return reply.text.strip().lower()
    except TimeoutError:
        print(f"agent: no reply within {deadline_s:g} s")
    return ""


async def play_person(url: str, inbox: str) -> None:
    """The person: read one request with `mq9 watch`, and approve it with `mq9 send`."""
    environment = {**os.environ, "MQ9_URL": url}
    watch = await asyncio.create_subprocess_exec(
        *MQ9,
        "watch",
        inbox,
        "--group",
        "person",
        "--count",
        "1",
        "--json",
        stdout=PIPE,
        env=environment,
    )
    output, _ = await watch.communicate()
    request = json.loads(output)
    print(f"person: received ({request['priority']}): {request['payload']}")
    send = await asyncio.create_subprocess_exec(
        *MQ9, "send", request["headers"]["reply-to"], "yes", stdout=PIPE, env=environment
    )
    await send.communicate()


async def main(url: str = URL, *, is_person: bool = False, deadline_s: float = 60) -> None:
    """The agent, and a person."""
    async with mq9.connect(url) as agent:
        inbox = await agent.mailbox_create(desc="requests for a person", ttl_s=3600)
        if is_person:
            print(f"you are the person; in another terminal: mq9 watch {inbox} --server {url}")
            person = None
        else:
            person = asyncio.create_task(play_person(url, inbox))
        reply = await request_approval(
            agent, inbox, "May I delete 1204 log files of last year?", deadline_s
        )
        if person is not None:
            await person
    outcome = "the files are deleted" if reply == "yes" else "nothing is deleted"
    print(f"result: the reply is {reply or 'missing'}; {outcome}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("url", nargs="?", default=URL)
    parser.add_argument("--person", action="store_true", help="you are the person")
    parser.add_argument("--deadline", type=float, default=60, metavar="SECONDS")
    arguments = parser.parse_args()
    asyncio.run(main(arguments.url, is_person=arguments.person, deadline_s=arguments.deadline))
