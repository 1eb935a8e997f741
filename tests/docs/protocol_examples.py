"""Reads the requests and replies on the pages of the wire protocol, and sends them to a broker.

docs/protocol/basics.md#reading-the-examples describes the notation.
"""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from broker_node.access.rules.policy import LOCAL_OPERATOR, OPERATOR
from broker_node.access.rules.principal import Identity, Principal
from mq9.testing.broker import InProcessBroker, InProcessClient

PAGES = sorted((Path(__file__).parents[2] / "docs" / "protocol").glob("*.md"))
BLOCK = re.compile(r"^```transcript\n(.*?)^```$", re.DOTALL | re.MULTILINE)
PUSHED = re.compile(r"\(reply subject (\S+)\) (.*)", re.DOTALL)
OMITTED = "..."


@dataclass
class Setup:
    """The broker and the user that the examples of a page need."""

    settings: dict[str, Any]
    user: Identity
    acl: str | None = None


SETUPS = {
    "task-search": Setup({}, LOCAL_OPERATOR),
    "admin": Setup({"audit_retention_s": 3600}, OPERATOR, "ann may send orders\n"),
    "federation": Setup(
        {"cluster_name": "eu", "peers": "us"},
        Identity(Principal("us"), "key", ""),
        "us may receive, manage $peers\n",
    ),
}


@dataclass
class Exchange:
    """One request, without its `>`, and the reply that the page shows."""

    request: str
    reply: dict[str, Any]


class Connection(NamedTuple):
    """A client, and the broker whose event loop must run for its replies."""

    broker: InProcessBroker
    client: InProcessClient


def exchanges(page: Path) -> list[Exchange]:
    """Return the examples of a page, in their order."""
    found = []
    for block in BLOCK.findall(page.read_text()):
        for text in re.split(r"(?m)^> ", block)[1:]:
            request, reply = text.split("\n< ")
            found.append(Exchange(request, _parse_reply(reply)))
    return found


def _parse_reply(text: str) -> dict[str, Any]:
    if pushed := PUSHED.match(text):
        return {"reply_subject": pushed[1], "payload": json.loads(pushed[2])}
    # The mark for omitted fields becomes a field, so that the text is JSON.
    return json.loads(text.replace(OMITTED + "}", f'"{OMITTED}":true' + "}"))


@contextmanager
def connect(page_name: str, directory: Path) -> Iterator[Connection]:
    """Start a broker for the examples of one page, and connect to it."""
    setup = SETUPS.get(page_name)
    settings = dict(setup.settings) if setup else {}
    if setup and setup.acl is not None:
        acl_file = directory / "access"
        acl_file.write_text(setup.acl)
        settings["access_file"] = str(acl_file)

    broker = InProcessBroker(directory / "data", sync=False, embedding="none", **settings)
    try:
        client = broker.client()
        if setup:
            client.access = broker.broker.access.access_of(setup.user, "127.0.0.1")
            client.actor = client.actor._replace(
                name=setup.user.principal.name, method=setup.user.method
            )
        yield Connection(broker, client)
    finally:
        broker.close()


def send(connection: Connection, request: str) -> dict[str, Any]:
    """Send a request in the notation of the pages, and return its reply.

    A window pushes a message instead of a JSON reply. Its reply subject and payload are returned.
    """
    broker, client = connection
    first_line, *other_lines = request.split("\n")
    subject, _, inline_body = first_line.partition(" ")
    lines = [line.strip() for line in other_lines]
    headers = "".join(f"{line}\r\n" for line in lines if line.startswith("mq9-"))
    body = inline_body + "".join(line for line in lines if not line.startswith("mq9-"))
    header_block = f"NATS/1.0\r\n{headers}\r\n" if headers else ""

    inbox = client.publish(subject, body.encode(), header_block.encode())
    # Some replies wait for another thread, such as the one that indexes an agent.
    broker.loop.run_until(lambda: any(message[0] == inbox for message in client.received))
    reply = client.decode(inbox)
    if not client.outcomes:
        return reply
    reply_subject = client.outcomes.pop().decode().removeprefix("$mq9.AI.")
    return {"reply_subject": reply_subject, "payload": reply}
