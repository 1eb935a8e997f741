"""Agents as others describe them -> the bodies with which mq9 registers them.

    definition                                                  one agent for each
    A2A AgentCard (protocol 0.2, 0.3 and 1.0)                   card
    MCP registry: `server.json`, and lists of its API           server; only the latest version
    MCP tools, tools of OpenAI and Anthropic                    tool
    ARD manifest or AI catalog                                  entry
    Claude Code, GitHub Copilot, VS Code, Gemini CLI,           file
      OpenCode, Codex and similar
    CrewAI `agents.yaml`, `opencode.json`, teams, and other     agent
      files that list agents or map names to them
    the body of AGENT.REGISTER, and the output of               object
      `mq9 agent ls --json`

public_fields.py decides which fields of a definition are registered.
"""

import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, TypeGuard

import msgspec

from mq9.cards.documents import Part, name_of, read
from mq9.cards.public_fields import PUBLIC, has_settings, public
from mq9.common.files.json_depth import REPLY_DEPTH_MAX, shallow
from mq9.protocol.agent_names import clean_name

# Fields that contain agents, fields that contain such a field, and the lists of documents that are
# nothing else.
_TEAMS: Final = (
    "agents",
    "agent",
    "subagents",
    "sub_agents",
    "subAgents",
    "participants",
    "members",
    "workers",
    "roles",
    "personas",
    "assistants",
    "customModes",
    "customAgents",
    "modes",
    "mode",
)
_WRAPPERS: Final = (
    "config",
    "spec",
    "team",
    "teams",
    "crew",
    "crews",
    "swarm",
    "workflow",
    "components",
)
_LISTS: Final = (
    "agents",
    "servers",
    "entries",
    "items",
    "results",
    "tools",
    "functions",
    "customModes",
    "data",
)
_NAMES: Final = ("name", "displayName", "display_name", "title", "slug", "identifier", "id")
_DESCRIPTIONS: Final = ("description", "summary", "desc", "payload", "whenToUse", "when_to_use")
_ROLES: Final = ("role", "goal")
_SYSTEM_PROMPTS: Final = (
    "instructions",
    "instruction",
    "developer_instructions",
    "system_prompt",
    "systemPrompt",
    "system_message",
    "roleDefinition",
    "backstory",
)
# an agent has one of these, and a team or a task has none
_BEHAVIOUR: Final = (*_ROLES, *_SYSTEM_PROMPTS, "prompt")
_REGISTER_FIELDS: Final = frozenset(("mailbox", "payload", "agent_card"))
_is_task_file: Final = re.compile(r"(?i)(?:^|[_-])tasks(?:$|[_-])").search
_A2A_FIELDS: Final = frozenset(
    (
        "protocolVersion",
        "supportedInterfaces",
        "preferredTransport",
        "defaultInputModes",
        "defaultOutputModes",
    )
)
# `--name` can complete such a card
_CARD_FIELDS: Final = _A2A_FIELDS | {"agent_card", "skills", "capabilities", "tags"}
_OFFICIAL: Final = "io.modelcontextprotocol.registry/official"


class OnlyTasksError(ValueError):
    """The document belongs to a project with agents, and describes their work."""


class Definition(NamedTuple):
    """One agent in a document: the body of its AGENT.REGISTER, or the reason why there is none."""

    place: str  # in the document; empty if the document describes only this agent
    name: str
    body: dict[str, Any]
    problem: str = ""
    is_tool: bool = False
    left_out: tuple[str, ...] = ()  # the names of the fields that are not published


class _Item(NamedTuple):
    place: str
    value: Any
    name: str = ""  # of the key or the file
    problem: str = ""


def definitions(text: str, path: str) -> list[Definition]:
    """All agents in the file or URL `path`, in order.

    Raises ValueError with the reason if the document cannot be read.
    """
    found: list[Definition] = []
    has_tasks = False
    try:
        for part in read(text, path):
            for item in _items(part):
                # Programs with several agents give the name `root` to the first one.
                named = item._replace(name=name_of(path)) if item.name == "root" and path else item
                if _is_task(item.value, path):
                    has_tasks = True
                elif (definition := _definition(named, is_json=part.is_json)) is not None:
                    found.append(definition)
    except RecursionError:
        raise ValueError("it has too many levels") from None
    if has_tasks and not found:
        raise OnlyTasksError(
            "it describes tasks, and no agent; CrewAI has the agents in agents.yaml"
        )
    return found


def next_page(text: str) -> str:
    """The cursor of the next page, if the text is a page of the MCP registry that has one."""
    try:
        return _text(
            msgspec.json.decode(shallow(text, REPLY_DEPTH_MAX), type=_Page).metadata.get(
                "nextCursor"
            )
            or ""
        )
    except msgspec.MsgspecError, UnicodeError:
        return ""


class _Page(msgspec.Struct):
    metadata: dict[str, Any]


def _items(part: Part) -> Iterator[_Item]:
    """The parts of a value that each describe one agent."""
    value = part.value
    if isinstance(value, dict) and not _has_text(value, ("name", "mailbox")):
        if isinstance(value.get("result"), dict):  # the reply of an MCP server
            value = value["result"]
        if not (_has_text(value, _BEHAVIOUR) or any(_members(value, ""))):
            value = next((inner for key in _LISTS if _is_list(inner := value.get(key))), value)
    if isinstance(value, list):
        items = _entries(value, part.place)
    elif isinstance(value, dict) and _maps_names(value) and not any(_members(value, "")):
        problem = "this has no description, role or prompt, so it is no agent"
        items = [
            each if _is_described(each.value) else each._replace(problem=problem)
            for each in _entries(value, part.place)
        ]
    elif isinstance(value, dict) and not (
        _is_agent(_unwrapped(value)) or value.keys() & _CARD_FIELDS
    ):
        items = [
            _Item(
                part.place,
                value,
                problem="it describes no agent: there is no name, description, role or prompt",
            )
        ]
    else:
        items = [_Item(part.place, value, part.name, part.problem)]
    for item in items:
        yield from _with_members(item)


def _with_members(item: _Item) -> Iterator[_Item]:
    """An agent and its subagents, or the members of a team without the team."""
    value = item.value
    if not isinstance(value, dict) or value.keys() & {*_A2A_FIELDS, "agent_info", "signatures"}:
        yield item
        return
    if _is_single(inner := value.get("agent")):
        value = {key: field for key, field in value.items() if key != "agent"} | inner
        item = item._replace(value=value, problem="")
    members = list(_members(value, item.place))
    if _has_text(_unwrapped(value), (*_BEHAVIOUR, "mailbox")):
        yield item
    elif not members:
        yield item._replace(problem=item.problem or _unread_members(value))
    for member in members:
        yield from _with_members(member)


def _members(value: dict[str, Any], place: str) -> Iterator[_Item]:
    """The agents inside an object."""
    is_named, is_agent = _has_text(value, ("name",)), _has_text(value, _BEHAVIOUR)
    for key, inner in value.items():
        entries = _entries(inner, place)
        objects = [each.value for each in entries if isinstance(each.value, dict)]
        if key in _TEAMS and not _is_single(inner):
            if _is_team(key, objects, is_in_named=is_named):
                yield from entries
        elif key in _WRAPPERS:
            for each in _wrapped(inner, objects):
                yield from _members(each, place)
        elif not is_agent and _is_team_of_other_name(key, inner, objects):
            yield from entries


def _is_team(key: str, objects: list[dict[str, Any]], *, is_in_named: bool) -> bool:
    """Whether the objects in a field of `_TEAMS` are agents."""
    if any(_is_agent(_unwrapped(each)) for each in objects):
        return True
    # In the settings of a program, an agent can consist of its name and a model.
    return key in ("agents", "agent") and bool(objects) and not is_in_named


def _wrapped(inner: object, objects: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The objects in a field of `_WRAPPERS`."""
    if isinstance(inner, dict):
        return [inner]
    return objects if isinstance(inner, list) else []


def _is_team_of_other_name(key: str, inner: Any, objects: list[dict[str, Any]]) -> bool:
    """Whether a field with an unknown name contains agents.

    It does only if one of its objects has a system prompt or a goal.
    """
    has_other_meaning = key in PUBLIC or key in ("tasks", "command", "commands")
    if has_other_meaning or _is_single(inner):
        return False
    return any(_has_text(each, (*_SYSTEM_PROMPTS, "goal")) for each in objects)


def _unread_members(value: dict[str, Any]) -> str:
    """The problem of an object that may be a team in an unknown format; empty for one agent."""
    others = {key: inner for key, inner in value.items() if key not in PUBLIC}
    lists = (others, *others.values()) if not _has_text(_unwrapped(value), _DESCRIPTIONS) else ()
    counts = (sum(_is_single(each.value) for each in _entries(inner, "")) for inner in lists)
    if (value.get("agents") and isinstance(value["agents"], (dict, list))) or max(
        counts, default=0
    ) > 1:
        return "it seems to have several agents; write them as objects in a list `agents`"
    return ""


def _entries(value: object, place: str) -> list[_Item]:
    """The items of a list, or the objects in an object.

    Its other fields are settings for all agents.
    """
    if isinstance(value, list):
        return [
            _listed(_join(place, f"agent {number}"), each) for number, each in enumerate(value, 1)
        ]
    fields = value if isinstance(value, dict) else {}
    return [_Item(place, each, str(key)) for key, each in fields.items() if isinstance(each, dict)]


def _listed(place: str, value: object) -> _Item:
    """Convert a list element to an item, unwrapping the YAML form `- writer: {role: ...}`."""
    if isinstance(value, dict) and len(value) == 1:
        [(key, inner)] = value.items()
        if _is_single(inner) and "name" not in inner and key not in (*PUBLIC, *_TEAMS):
            return _Item(place, inner, str(key))
    return _Item(place, value)


def _has_text(value: dict[str, Any], keys: tuple[str, ...]) -> bool:
    return any(isinstance(value.get(key), str) for key in keys)


def _is_described(value: dict[str, Any]) -> bool:
    return any(key in value for key in (*_DESCRIPTIONS, *_BEHAVIOUR, "function"))


def _is_agent(value: dict[str, Any]) -> bool:
    return _is_described(value) or any(key in value for key in (*_NAMES, "mailbox"))


def _is_single(value: object) -> TypeGuard[dict[str, Any]]:
    """Whether this is one agent, and not an object that maps names to agents."""
    return (
        isinstance(value, dict)
        and _has_text(value, ("name", *_DESCRIPTIONS, *_BEHAVIOUR))
        and not _maps_names(value)
    )


def _is_list(value: object) -> bool:
    """Whether this is a list of objects, or an object that maps names to agents."""
    if isinstance(value, list):
        return all(isinstance(item, dict) for item in value)
    return isinstance(value, dict) and _maps_names(value)


def _maps_names(value: dict[str, Any]) -> bool:
    if _has_text(value, ("name", "mailbox", *_BEHAVIOUR)) or _unwrapped(value) is not value:
        return False
    entries = [
        each
        for key, each in value.items()
        if isinstance(each, dict) and key not in ("agent_card", "payload")
    ]
    if _is_single(value.get("agent")) and sum(_has_text(each, _BEHAVIOUR) for each in entries) < 2:
        return False
    if any(_has_text(each, _BEHAVIOUR) for each in entries):
        return True
    return (
        bool(entries) and not _has_text(value, _DESCRIPTIONS) and all(map(_is_described, entries))
    )


def _is_task(value: object, path: str) -> bool:
    """Whether this is a task of CrewAI. Its description is a prompt."""
    if not isinstance(value, dict) or value.keys() & {
        *_BEHAVIOUR,
        *_REGISTER_FIELDS,
        *_A2A_FIELDS,
        "model",
    }:
        return False
    is_in_task_file = "name" not in value and _is_task_file(name_of(path)) is not None
    return "expected_output" in value or (
        "description" in value and (is_in_task_file or _has_text(value, ("agent",)))
    )


def _join(*parts: str) -> str:
    return ", ".join(part for part in parts if part)


def _unwrapped(value: dict[str, Any]) -> dict[str, Any]:
    """The fields of the agent, for formats that have them one level deeper."""
    for key in ("server", "function"):
        if isinstance(inner := value.get(key), dict) and "name" in inner and "name" not in value:
            return inner
    # a Kubernetes resource
    if isinstance(value.get("metadata"), dict) and isinstance(value.get("spec"), dict):
        return {**value["spec"], "name": value["metadata"].get("name")}
    # a component of AutoGen
    if isinstance(inner := value.get("config"), dict) and inner.get("name"):
        return inner
    return value


def _definition(item: _Item, *, is_json: bool) -> Definition | None:
    """The agent that an object describes.

    The result is None if it is switched off, or only an older version of another one.
    """
    value = item.value
    if item.problem or not isinstance(value, dict):
        return Definition(item.place, item.name, {}, item.problem or "this is not a JSON object")
    official = _official(value)
    if _is_withdrawn(value, official):
        return None
    # in the output of `mq9 agent ls --json`, this is the body
    is_registered = isinstance(value.get("agent_info"), str)
    is_function = isinstance(value.get("function"), dict)
    value = (
        msgspec.json.decode(shallow(value["agent_info"]), type=dict[str, Any])
        if is_registered
        else _unwrapped(value)
    )
    is_tool = is_function or not value.keys().isdisjoint(
        ("inputSchema", "input_schema", "parameters")
    )
    name = _name(value, item.name)
    is_card = _is_card(value, is_registered=is_registered)
    is_whole = is_registered or _is_for_publication(value, is_card=is_card, is_json=is_json)
    if not is_whole and (key := _field_without_text(value)):
        return Definition(
            item.place, name, {}, f"the {key} must be a text; put it in quotes", is_tool
        )
    fields = value if is_whole else public(value)
    body = (
        {"name": name, "agent_card": fields} if is_card else _body(fields, name, value.get("data"))
    )
    if official.get("status") == "deprecated":
        body["state"] = "deprecated"
    try:
        shallow(msgspec.json.encode(body))
    except (TypeError, ValueError, OverflowError, RecursionError) as failure:
        return Definition(item.place, name, {}, f"this cannot be sent as JSON: {failure}", is_tool)
    left_out = tuple(str(key) for key in value if key not in fields)
    return Definition(item.place, name, body, is_tool=is_tool, left_out=left_out)


def _is_withdrawn(value: dict[str, Any], official: dict[str, Any]) -> bool:
    is_old_version = official.get("isLatest", official.get("is_latest")) is False
    return is_old_version or official.get("status") == "deleted" or value.get("disable") is True


def _name(value: dict[str, Any], name_of_place: str) -> str:
    if value.get("name") is None and isinstance(value.get("mailbox"), str):
        return ""  # the broker uses the address as the name
    own_name = next((text for key in _NAMES if (text := _text(value.get(key)))), "")
    return clean_name(own_name or name_of_place or _text(value.get("role")))


def _is_card(value: dict[str, Any], *, is_registered: bool) -> bool:
    """Whether this is a card of A2A. The body of a registration can have signatures too."""
    is_signed_card = bool(value.get("signatures")) and not is_registered
    return is_signed_card or bool(value.keys() & _A2A_FIELDS)


def _is_for_publication(value: dict[str, Any], *, is_card: bool, is_json: bool) -> bool:
    """Whether an object is published with all its fields.

    A card or the body of a registration is, unless it contains settings of a program.
    """
    is_body = is_json and bool(value.keys() & _REGISTER_FIELDS)
    return (is_card or is_body) and not has_settings(value)


def _field_without_text(value: dict[str, Any]) -> str:
    """Return `name` or `description` if that field is an object or a list, else an empty string.

    This happens in YAML when an unquoted text contains a colon or brackets.
    """
    return next(
        (key for key in ("name", "description") if isinstance(value.get(key), (dict, list))), ""
    )


def _official(value: dict[str, Any]) -> dict[str, Any]:
    """Return the metadata that the MCP registry has added to a server, if any."""
    inner = value.get("server")
    for source in (value, inner if isinstance(inner, dict) else {}):
        meta = source.get("_meta")
        official = meta.get(_OFFICIAL) if isinstance(meta, dict) else None
        if isinstance(official, dict):
            return official
    detail = value.get("version_detail")  # the first version of the registry
    return detail if isinstance(detail, dict) else {}


def _text(value: object) -> str:
    return (
        str(value).strip() if isinstance(value, (str, int)) and not isinstance(value, bool) else ""
    )


def _body(fields: dict[str, Any], name: str, data: object) -> dict[str, Any]:
    """The public fields, with a name and a description that the registry finds.

    `data` is that of an entry of a catalog.
    """
    body = {**fields, "name": name} if name else dict(fields)
    if isinstance(data, dict) and data.keys() & _A2A_FIELDS:
        del body["data"]
        body |= public({"agent_card": data})
    elif not any(_text(body.get(key)) for key in _DESCRIPTIONS) and (
        roles := [_text(body.get(key)) for key in _ROLES if body.get(key)]
    ):
        body["description"] = ". ".join(filter(None, roles))
    return body
