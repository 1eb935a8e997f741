"""Finds registered agents, and describes them as A2A agents."""

from typing import Any, Final, NamedTuple

from a2a.types import AgentCapabilities, AgentCard, AgentInterface, AgentSkill
from a2a.utils.constants import PROTOCOL_VERSION_1_0
from a2a.utils.proto_utils import parse_lenient
from google.protobuf.json_format import ParseError

from mq9.client.data.wire import listed_tags
from mq9.client.requests.agent_key import own_key
from mq9.client.requests.commands import CommandClient
from mq9.errors import error
from mq9.integrations.a2a.records import BINDING
from mq9.protocol.agent_names import owner_token

# the latest registration of each agent, for the time when the agent is not registered
CARDS: Final = "a2a.cards"

RECORDED: Final = ("name", "mailbox", "description", "tags", "agent_card", "protocolBinding")


class FoundAgent(NamedTuple):
    """An agent in the registry. `is_plain`: it knows nothing about A2A."""

    card: AgentCard
    mail_address: str
    is_plain: bool
    changed_s: int = 0  # since 1970; only for published agents


async def find_agent(client: CommandClient, name: str, *, is_published: bool = False) -> FoundAgent:
    """The agent with this name, also if it is offline. Raises NotFound.

    With `is_published`, the client also finds agents that have unregistered: it keeps the latest
    registration in `a2a.cards`.
    """
    fields = {"name": name.rstrip("*"), "status": "any", "limit": 1, "check_grant": True}
    agents = (await client.command("AGENT.DISCOVER", fields=fields))["agents"]
    if not is_published:
        if not agents:
            raise error("AGENT_NOT_FOUND")
        return _read(agents[0])
    await client.mailbox_create(CARDS, exist_ok=True)
    message_key = _message_key(name)
    stored = await client.query(CARDS, key=message_key)
    record = (
        {field: value for field in RECORDED if (value := agents[0].get(field))} if agents else {}
    )
    if record and [message.json() for message in stored] != [record]:
        await client.send(CARDS, record, key=message_key)
        stored = await client.query(CARDS, key=message_key)
    if not stored:
        raise error("AGENT_NOT_FOUND")
    return _read(stored[0].json())._replace(changed_s=stored[0].create_time)


def _message_key(name: str) -> str:
    """The key of the messages about an agent.

    Agents may send to every mailbox, so it must be one that they cannot guess.
    """
    key = own_key()
    return owner_token(key, f"{CARDS}/{name}") if key else name


def _read(record: dict[str, Any]) -> FoundAgent:
    """The agent in a reply of AGENT.DISCOVER.

    Its own card may be incomplete, or of another version of A2A.
    """
    name, mail_address = record["name"], record["mailbox"]
    card = AgentCard()
    try:
        parse_lenient(record.get("agent_card") or {}, card)
    except ParseError:
        card = AgentCard()
    is_plain = BINDING not in (
        record.get("protocolBinding"),
        *(each.protocol_binding for each in card.supported_interfaces),
    )
    del card.supported_interfaces[:]
    card.supported_interfaces.append(
        AgentInterface(
            url=f"mq9://broker/{mail_address}",
            protocol_binding=BINDING,
            protocol_version=PROTOCOL_VERSION_1_0,
        )
    )
    description = record.get("description") or name
    card.name = card.name or name
    card.description = card.description or description
    card.version = card.version or "1"
    card.capabilities.CopyFrom(
        AgentCapabilities(streaming=True, push_notifications=False, extended_agent_card=False)
    )
    del card.signatures[:]  # they are for the unchanged card
    if not card.default_input_modes:
        card.default_input_modes.extend(["text/plain", "application/json"])
    if not card.default_output_modes:
        card.default_output_modes.extend(["text/plain", "application/json"])
    if not card.skills:
        stored: list[object] = [*listed_tags(record.get("tags"))]  # A card can have any JSON.
        tags = [tag for tag in stored if isinstance(tag, str)]
        card.skills.append(
            AgentSkill(id=name, name=name, description=description, tags=tags or [name])
        )
    return FoundAgent(card, mail_address, is_plain)
