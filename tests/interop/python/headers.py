"""Prints the headers that nats-py reads. test_headers.py describes the arguments."""

import asyncio
import sys

import nats


async def main(url: str, *words: str) -> None:
    connection = await nats.connect(url)
    for subject, body, count in zip(words[::3], words[1::3], words[2::3], strict=True):
        source = connection.new_inbox() if body else subject
        subscription = await connection.subscribe(source)
        if body:
            await connection.publish(subject, body.encode(), reply=source)
        for _ in range(int(count)):
            message = await subscription.next_msg(timeout=60)
            for name, value in (message.headers or {}).items():
                sys.stdout.write(f"{message.data.decode()}\t{name}\t{value}\n")
    await connection.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
