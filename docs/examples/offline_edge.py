"""Offline edge commands: a device that is usually offline executes its waiting commands, most urgent first.

A controller sends commands to a pump that is offline. When the pump is online, it executes the two most
urgent commands, receives the third, and loses power. When it is online again, it receives the third command
again, and then the rest. It never receives commands that were replaced (same key) or that have expired (TTL).

    python docs/examples/offline_edge.py [URL]
"""

import asyncio
import os
import sys
from contextlib import suppress

import mq9
from mq9 import Priority

URL = os.environ.get("MQ9_URL", "nats://127.0.0.1:4222")
TIMEOUT_S = 30.0  # longer than a restart of the broker


def connect(url: str) -> mq9.Client:
    """A client that waits while the broker is unavailable, instead of failing."""
    return mq9.connect(
        url, timeout_s=TIMEOUT_S, connect_timeout_s=TIMEOUT_S, reconnect_attempts=1000
    )


async def control(url: str) -> str:
    """The controller: create the mailbox of the pump, send the commands, and disconnect."""
    async with connect(url) as controller:
        pump = await controller.mailbox_create(ttl_s=3600)
        await controller.send(pump, "upload the logs", priority=Priority.LOW)
        await controller.send(pump, "set pressure to 2.0 bar", key="pressure")
        await controller.send(pump, "reply to a ping", ttl_s=0.1)
        await controller.send(pump, "restart the camera", priority=Priority.URGENT)
        await controller.send(pump, "set pressure to 2.4 bar", key="pressure")
        await controller.send(pump, "close the valve", priority=Priority.CRITICAL)
        return pump


class Pump:
    """The device. It remembers the executed commands, as a real device would in its flash memory: if the
    connection is lost between the execution and the acknowledgement, the broker delivers the command
    again."""

    def __init__(self, url: str, address: str) -> None:
        self.url = url
        self.address = address
        self.executed: dict[int, str] = {}

    async def run(self, power: int) -> None:
        """Execute commands until the mailbox is empty, or until the power fails after `power` commands."""
        async with connect(self.url) as pump:
            while commands := await pump.fetch(
                self.address, group_name="pump", num_msgs=1, max_wait_s=0.2
            ):
                command = commands[0]
                if command.msg_id not in self.executed:
                    if len(self.executed) == power:
                        print(f"pump: lost power during: {command.text}")
                        return
                    await asyncio.sleep(0.1)  # the work
                    self.executed[command.msg_id] = command.text
                    print(f"pump: executed: {command.text} ({command.priority})")
                with suppress(mq9.DeliveryLost):  # the leader changed: the command comes again
                    await pump.ack(self.address, "pump", command.msg_id)


async def main(url: str = URL) -> None:
    """Run the controller, and then the pump two times."""
    pump = Pump(url, await control(url))
    print("controller: 6 commands sent to a pump that is offline")
    for power in (2, 100):
        await asyncio.sleep(0.2)  # offline
        print("pump: online")
        await pump.run(power)
        print("pump: offline")
    print(f"result: {len(pump.executed)} commands executed: {', '.join(pump.executed.values())}")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
