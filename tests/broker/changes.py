"""An example of each command whose reply is recorded, and the mailbox in which it succeeds."""

from typing import Any, Final

from broker_node.commands.request import Effect
from broker_node.installed import COMMANDS
from mq9.testing.broker import InProcessClient

ROWS: Final = {row.name: row for row in COMMANDS.values()}
RECORDED: Final = sorted(name for name, row in ROWS.items() if row.effect is Effect.RECORDED)
SETTINGS: Final[dict[str, Any]] = {"webhook_networks": "127.0.0.0/8"}
_SCHEDULE: Final = {"name": "daily", "every": 86400, "message": {"payload": "run"}}
_WEBHOOK: Final = {"url": "http://127.0.0.1:9/"}  # Its mailbox stays empty, so it is never called.

# The rest of the subject, and the body. The agent has the name of the mailbox, and so its slot.
_EXAMPLES: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "AGENT.EXCLUDE": ("", {"name": "box", "exclusion": "excluded"}),
    "AGENT.REGISTER": ("", {"name": "box", "description": "a newer card"}),
    "AGENT.REPORT": ("", {"name": "box", "status": "busy"}),
    "AGENT.UNREGISTER": ("", {"name": "box"}),
    "GROUP.REMOVE": (".box", {"group_name": "readers"}),
    "MAILBOX.CREATE": ("", {"name": "box", "private": True}),
    "MAILBOX.DELETE": (".box.1", {}),
    "MAILBOX.PAUSE": (".box", {"duration": 900}),
    "MAILBOX.PURGE": (".box", {"what": "delayed"}),
    "MAILBOX.REMOVE": (".box", {}),
    "MAILBOX.RESUME": (".box", {}),
    "MAILBOX.UPDATE": (".box", {"max_deliver": 3}),
    "MSG.CANCEL": (".box.{delay}", {}),
    "MSG.DELETE": (".box.1", {}),
    "MSG.MOVE": (".box.{delay}", {"delay": 900}),
    "SCHEDULE.PAUSE": (".box", {"name": "daily"}),
    "SCHEDULE.REMOVE": (".box", {"name": "daily"}),
    "SCHEDULE.RUN": (".box", {"name": "daily"}),
    "SCHEDULE.SET": (".box", _SCHEDULE | {"name": "other"}),
    "TASK.BULK": (".box", {"action": "cancel", "filter": {"state": "submitted"}}),
    "TASK.CANCEL": (".box.{task}", {}),
    "TASK.MOVE": (".box.{task}", {"delay": 900}),
    "TASK.RESUME": (".box.{task}", {}),
    "TASKGROUP.CANCEL": (".box.{group}", {}),
    "WEBHOOK.REMOVE": (".box", {}),
    "WEBHOOK.SET": (".box", _WEBHOOK),
}


def succeed(
    client: InProcessClient, command: str, body: dict[str, Any], header: bytes = b""
) -> dict[str, Any]:
    return success_at(client, client.publish(command, body, header))


def success_at(client: InProcessClient, inbox: bytes) -> dict[str, Any]:
    """Wait for a reply. That of a REGISTER needs the thread of the index."""
    client._broker.loop.run_until(lambda: any(each[0] == inbox for each in client.received))
    client._broker.loop.run()
    reply = client.decode(inbox)
    assert not reply.get("error"), reply
    return reply


def prepare(client: InProcessClient, name: str) -> tuple[str, dict[str, Any]]:
    """Create what a command changes, and return its subject and its body."""
    rest, body = _EXAMPLES[name]
    ids = {}
    if name != "MAILBOX.CREATE":
        succeed(client, "MAILBOX.CREATE", {"name": "box"})
    if name.startswith("AGENT"):
        succeed(client, "AGENT.REGISTER", {"name": "box", "description": "the first card"})
    elif name.startswith("SCHEDULE"):
        succeed(client, "SCHEDULE.SET.box", _SCHEDULE)
    elif name == "WEBHOOK.REMOVE":
        succeed(client, "WEBHOOK.SET.box", _WEBHOOK)
    elif name not in ("MAILBOX.CREATE", "WEBHOOK.SET"):
        succeed(client, "MSG.FETCH.box", {"group_name": "readers", "config": {"max_wait_ms": 0}})
        client.send("box", b"first")
        ids["delay"] = client.send("box", b"later", delay=3600)["delay_id"]
        ids["task"] = client.send("box", b"job", task="new", delay=3600)["task"]
        ids["group"] = succeed(client, "TASKGROUP.CREATE.box", {"count": 2})["group"]
    if name == "MAILBOX.RESUME":
        succeed(client, "MAILBOX.PAUSE.box", {})
    if name == "TASK.BULK":  # Its first request only counts.
        body = body | {"after": succeed(client, name + rest, body)["next"]}
    return name + rest.format(**ids), body
