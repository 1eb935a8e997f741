"""`mq9 agent show`: the card of one agent, and the state of its mailbox."""

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from mq9.cli.common import output
from mq9.cli.common.delivery_pause import pause_text
from mq9.errors import Forbidden, NotFound, error
from mq9.protocol.agent_names import clean_name
from mq9.protocol.agent_status import status_text

if TYPE_CHECKING:
    from mq9.cli.common.command import Session
    from mq9.client.client import Client
    from mq9.client.data.message import MailboxInfo


async def show(session: Session, name: str) -> None:
    """Print an agent with any status. Raises NotFound."""
    async with session.client() as client:
        agent = await _find(client, clean_name(name))
        mailbox = None
        with suppress(Forbidden, NotFound):  # It is private, or has not had a message yet.
            mailbox = await client.mailbox_info(agent["mailbox"])
    if session.json:
        groups = None if mailbox is None else output.groups_json(mailbox)
        output.json_line({**agent, "groups": groups})
    else:
        output.fields({title: value for title, value in _fields(agent, mailbox).items() if value})


async def _find(client: Client, name: str) -> dict[str, Any]:
    """Return the entry of an agent. DISCOVER lists revoked agents only if it is asked for them."""
    for state in (None, "revoked"):
        fields = {"name": name, "status": ["any", "stopped"], "state": state, "pauses": True}
        reply = await client.command("AGENT.DISCOVER", fields=fields)
        agents: list[dict[str, Any]] = reply["agents"]
        for agent in agents:
            if agent["name"] == name:
                return agent
        if reply.get("partial"):
            raise error("UNAVAILABLE", reason="the broker of this agent has not replied")
    failure = error("AGENT_NOT_FOUND")
    failure.add_note("`mq9 agent ls --all` lists the names.")
    raise failure


def _fields(agent: dict[str, Any], mailbox: MailboxInfo | None) -> dict[str, Any]:
    """Return the lines of the output by their titles. Those without a value are not printed."""
    card = {**agent, **agent["agent_card"]} if isinstance(agent.get("agent_card"), dict) else agent
    source = agent.get("source_url") or "a file"
    report = agent.get("report") or {}
    pause = agent.get("delivery_pause")
    return {
        "name": agent["name"],
        "description": " ".join(agent["description"].split()),
        "status": status_text(agent),
        "delivery": pause and pause_text(pause["until_ms"], pause["reason"]),
        "state": agent["state"],
        "last seen": output.time_text(agent["last_seen"]),
        "instances": agent.get("instances"),
        "mailbox": agent["mailbox"],
        "backlog": _backlog(mailbox) if mailbox else None,
        "tags": _names(agent.get("tags") or card.get("tags")),
        "skills": _names(card.get("skills") or card.get("tools")),
        "version": card.get("version"),
        "signer": agent.get("signer"),
        "imported from": source if agent.get("imported") else None,
        "report": _names(report.get("report_info")),
        "registered": output.time_text(agent["registered_at"]),
        "expires": output.time_text(agent["expires_at"]) if agent.get("expires_at") else None,
    }


def _backlog(mailbox: MailboxInfo) -> str:
    groups = (f"{output.lag_text(each.lag)} in the group {each.name}" for each in mailbox.groups)
    return ", ".join(groups) or f"{mailbox.messages}, and no consumer group"


def _names(value: object) -> str:
    """Return the names in a field of a card, which can have any form."""
    items = value if isinstance(value, list) else [value]
    return ", ".join(str(name) for name in map(_name_of, items) if name)


def _name_of(item: object) -> object:
    if isinstance(item, dict):
        return item.get("name") or item.get("id")
    return item
