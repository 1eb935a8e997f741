"""The steps of the quick start of FastStream: a subscriber publishes its result to another topic."""

import asyncio
import sys

from faststream.kafka import KafkaBroker  # type: ignore[import-not-found]  # Only the weekly test installs it.


async def main() -> None:
    broker = KafkaBroker(sys.argv[1])
    replies: asyncio.Queue[str] = asyncio.Queue()

    async def greet(name: str) -> str:
        return f"hello {name}"

    async def collect(reply: str) -> None:
        await replies.put(reply)

    broker.subscriber("test-topic", auto_offset_reset="earliest")(
        broker.publisher("out-topic")(greet)
    )
    broker.subscriber("out-topic", group_id="readers", auto_offset_reset="earliest")(collect)
    await broker.start()
    await broker.publish("anna", topic="test-topic")
    sys.stdout.write(f"got {await replies.get()}\n")
    await broker.stop()


asyncio.run(main())
