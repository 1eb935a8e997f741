"""nats-py with the settings of the manual: `sender.py PATH URL MAILBOX` sends each line, and prints whether it is stored."""

import asyncio
import sys
from typing import Any

import nats
from nats.errors import Error


async def main(path: str, url: str, box: str) -> None:
    options: dict[str, Any] = {}
    if path != "direct":
        options.update(
            dont_randomize=True, reconnect_to_server_handler=lambda servers, _: (servers[0], 0.25)
        )
    if path == "tls":
        options.update(tls_handshake_first=True)
    async with await nats.connect(
        url, max_reconnect_attempts=-1, reconnect_time_wait=0.25, ping_interval=2, **options
    ) as client:
        while text := (await asyncio.to_thread(sys.stdin.readline)).strip():
            try:
                reply = await client.request(
                    f"$mq9.AI.MSG.SEND.{box}",
                    text.encode(),
                    timeout=0.5,
                    headers={"mq9-msg-id": text},
                )
                is_stored = reply.data.startswith(b'{"error":""')
            except Error:
                is_stored = False
            sys.stdout.write("true\n" if is_stored else "false\n")
            sys.stdout.flush()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
