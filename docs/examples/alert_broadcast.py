"""Alert broadcast: an alert reaches all interested agents, also agents that connect later.

A monitor creates a public mailbox and sends alerts to it. Agents find the mailbox in the public directory, by
its description, and subscribe: the pager to critical alerts, the logbook to all alerts. Each agent receives
all matching alerts; no agent takes an alert away from another. The analyst connects after the last alert, and
receives the stored alerts, most urgent first.

The program uses the v1 dialect of the protocol (docs/protocol/v1.md), and only a NATS client.

    python docs/examples/alert_broadcast.py [URL]
"""

import asyncio
import json
import os
import secrets
import sys

import nats
from nats.aio.client import Client as Nats

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")
ALERTS = [
    ("normal", "disk of node 3 is 80 % full"),
    ("critical", "node 3 does not answer"),
    ("low", "certificate ends in 30 days"),
    ("urgent", "queue of node 2 grows"),
]


async def connect(url: str) -> Nats:
    """Connect, or fail at once. By default, nats-py retries for a minute and logs every failure."""
    failures: list[Exception] = []

    async def on_error(failure: Exception) -> None:
        failures.append(failure)

    try:
        return await nats.connect(
            url, max_reconnect_attempts=1, reconnect_time_wait=0.1, error_cb=on_error
        )
    except nats.errors.NoServersError:
        raise ConnectionError(f"cannot connect to {url}: {failures[-1]}") from None


async def monitor(connection: Nats, name: str) -> None:
    """Create the public mailbox, as `mq9 mailbox create --public` does."""
    body = {"name": name, "public": True, "desc": f"alerts of {name}", "ttl": 600}
    reply = await connection.request("$mq9.AI.MAILBOX.CREATE", json.dumps(body).encode(), timeout=5)
    print(f"monitor: created {json.loads(reply.data)['mail_id']}")


async def find(connection: Nats, desc: str) -> str:
    """Wait for a public mailbox with this description, and return its address."""
    directory = await connection.subscribe("$mq9.AI.PUBLIC.LIST")
    try:
        async for message in directory.messages:
            event = json.loads(message.data)
            if event["event"] == "created" and event["desc"] == desc:
                return str(event["mail_id"])
    finally:
        await directory.unsubscribe()
    raise ConnectionError("the connection ended")


async def receive(url: str, agent: str, desc: str, priority: str, count: int) -> list[str]:
    """An agent: subscribe to one priority (`*`: to all priorities), and return the first `count` alerts."""
    connection = await connect(url)
    try:
        address = await find(connection, desc)
        subscription = await connection.subscribe(f"$mq9.AI.MAILBOX.MSG.{address}.{priority}")
        alerts = [await subscription.next_msg(timeout=30) for _ in range(count)]
    finally:
        await connection.close()
    lines = [f"{(alert.headers or {})['mq9-priority']}: {alert.data.decode()}" for alert in alerts]
    for line in lines:
        print(f"{agent}: {line}")
    return lines


async def main(url: str = URL) -> None:
    """Two agents subscribe before the first alert, and one agent after the last."""
    name = f"alerts.{secrets.token_hex(4)}"
    desc = f"alerts of {name}"
    connection = await connect(url)
    async with asyncio.TaskGroup() as agents:
        pager = agents.create_task(receive(url, "pager", desc, "critical", 1))
        logbook = agents.create_task(receive(url, "logbook", desc, "*", len(ALERTS)))
        await monitor(connection, name)
        for priority, text in ALERTS:
            # This is a request, so the broker replies when the alert is on disk.
            await connection.request(
                f"$mq9.AI.MAILBOX.MSG.{name}.{priority}", text.encode(), timeout=5
            )
    analyst = await receive(url, "analyst", desc, "*", len(ALERTS))
    await connection.close()
    received = f"pager received {len(pager.result())}, logbook {len(logbook.result())}, late analyst {len(analyst)}"
    print(f"result: {len(ALERTS)} alerts; {received}, {analyst[0].partition(':')[0]} first")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
