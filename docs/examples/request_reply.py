"""Asynchronous request and reply: send several requests, and process the replies in the order in which they arrive.

A client sends three words to a translator that is not running yet, and one to an oracle that never runs. Each request is
a task, so the replies can arrive in any order and much later, and the two sides do not have to be online at the same
time. The client continues after three replies, and cancels the last request.

    python docs/examples/request_reply.py [URL]
"""

import asyncio
import os
import sys

import mq9

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")
WORDS = {"chat": "cat", "maison": "house", "hippopotame": "hippopotamus"}
REPLIES_NEEDED = 3


async def translate(word: str) -> str:
    """The translator processes three requests at a time, so that a long word does not delay the others."""
    await asyncio.sleep(len(word) / 20)  # long words need more time
    return WORDS[word]


async def receive_reply(word: str, request: mq9.Task) -> str:
    """Wait for the reply to one request, and return its word."""
    print(f"client: {word} is {await request.result()}", flush=True)
    return word


async def main(url: str = URL) -> None:
    """Send four requests, start the translator, and receive three replies."""
    async with mq9.connect(url) as client:
        translator, oracle = [await client.mailbox_create(ttl_s=3600) for _ in range(2)]
        services = {
            "hippopotame": translator,
            "maison": translator,
            "tomorrow": oracle,
            "chat": translator,
        }
        requests = {word: await client.submit(service, word) for word, service in services.items()}
        print(f"client: sent {', '.join(requests)}; both services are offline")
        replies = []
        async with client.work(translator, translate, concurrency=3):
            waiting = [
                asyncio.create_task(receive_reply(word, request))
                for word, request in requests.items()
            ]
            for reply in asyncio.as_completed(waiting):
                replies.append(await reply)
                if len(replies) == REPLIES_NEEDED:
                    break
        await requests["tomorrow"].cancel()
        await asyncio.wait(waiting)  # the wait for the oracle ends with the error "canceled"
        missing = [word for word, each in zip(requests, waiting, strict=True) if each.exception()]
    print(
        f"result: replies arrived in the order {', '.join(replies)}; no reply: {', '.join(missing)}"
    )


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
