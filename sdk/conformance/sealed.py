"""The agents of the tests for encryption, with the keys of vectors/sealed.json."""

import json
from pathlib import Path
from typing import Any, Final

from sdk.conformance.driver import Driver, from_json
from sdk.conformance.sdks import driver_command
from sdk.conformance.sealed_vectors import PATH, Forger

VECTORS: Final = json.loads(PATH.read_text(), object_hook=from_json)
FORGER: Final = Forger(VECTORS["keys"])
AGENTS: Final = "\n".join(VECTORS["agents"])

# Options of `connect`.
PLANNER: Final[dict[str, Any]] = {"key": VECTORS["keys"]["planner"], "agents": AGENTS}
TRANSLATOR: Final[dict[str, Any]] = {
    "key": f"{VECTORS['keys']['old']}\n{VECTORS['keys']['new']}\n",
    "agents": AGENTS,
}
THIRD: Final[dict[str, Any]] = {"key": VECTORS["keys"]["third"], "agents": AGENTS}


def driver_with_log(language: str, log: Path) -> Driver:
    """Another driver, whose clients write their log to a file. The test must close it."""
    driver = Driver(
        language,
        ["sh", "-c", 'exec env MQ9_DRIVER_LOG=1 "$@" 2>"$0"', str(log), *driver_command(language)],
    )
    driver.attach()
    return driver


def reply(*messages: dict[str, Any]) -> dict[str, Any]:
    """The reply to a FETCH or a QUERY with these messages."""
    items = [
        {"msg_id": number, "headers": each["headers"], "payload": each["payload"]}
        for number, each in enumerate(messages, 1)
    ]
    return {"error": "", "messages": items}


async def new_mailboxes(client: Any, **options: Any) -> tuple[str, str]:
    """The complete addresses of a private mailbox whose failed messages come back at once, and of its dead letters."""
    dead = await client.mailbox_create(ttl_s=600)
    box = await client.mailbox_create(
        ttl_s=600, retry_delay_s=[0], dead_letter=dead.send_address, **options
    )
    return box.address, dead.address


async def dead_letters(client: Any, address: str, count: int) -> list[Any]:
    """Wait for this number of dead letters."""
    loop = await client.watch(address)
    letters = [await loop.next() for _ in range(count)]
    await loop.leave()
    return letters
