"""Agents for programs without a NATS client: `GET /agents` and `POST /search`.

The requests are those of Agentic Resource Discovery (ARD) 0.91, and docs/reference/registry.md
describes them. A search is an AGENT.DISCOVER of the client that sent the HTTP request.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from broker_node.clients.single_request import WRONG_CREDENTIALS, send_request
from broker_node.monitor.console import credentials_of, peer_of, refusal
from mq9.common.config.settings import url_host
from mq9.common.files.json_depth import shallow
from mq9.errors import CapacityError, Forbidden, Mq9Error, RequestError, error
from mq9.monitor.http import json_page
from mq9.protocol.agent_names import address_of

if TYPE_CHECKING:
    from broker_node.monitor.pages import Server

PAGE_SIZE: Final = 20
PAGE_SIZE_MAX: Final = 100
TIMEOUT_S: Final = 8.0  # less than MONITOR_REQUEST_S, which ends the connection
REGISTRY: Final = "application/ai-registry+json"
_CARD: Final = "application/a2a-agent-card+json"
_MCP: Final = "application/mcp-server-card+json"
_AGENT: Final = "application/vnd.mq9.agent+json"
# The fields of DISCOVER that are parameters of `GET /agents`.
_FILTERS: Final = ("name", "prefix", "owner", "status", "state", "version")
_PARAMETERS: Final = frozenset(
    ("query", "keywords", "verified", "tag", "pageSize", "pageToken", *_FILTERS)
)
# The fields that the broker adds to a registered body.
_ADDED: Final = frozenset(
    (
        "agent_id",
        "agent_info",
        "mailbox_uri",
        "last_seen",
        "last_seen_ms",
        "registered_at",
        "revision",
        "score",
        "report",
    )
)
_TRUST: Final = ("verified", "signer", "restricted_fields")
_STANDING: Final = ("exclusion", "successor", "delivery_pause", "pause_unknown")
_METADATA: Final = ("mailbox", "status", "state", *_STANDING, *_TRUST)

Answer = Callable[[web.Request], Awaitable[dict[str, Any]]]


def routes(server: Server) -> list[web.RouteDef]:
    """The paths for searches."""
    return [
        web.get("/agents", _handler(partial(_list_agents, server))),
        web.post("/search", _handler(partial(_search, server))),
        web.get("/.well-known/ard.json", _handler(_manifest)),
    ]


async def _discover(
    server: Server, request: web.Request, fields: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the reply to a DISCOVER with the credentials of an HTTP request."""
    reason = refusal(request, server)
    if reason:
        raise error("FORBIDDEN", reason=reason)
    async with asyncio.timeout(TIMEOUT_S):
        return await send_request(
            server.clients,
            peer_of(request),
            credentials_of(request),
            b"$mq9.AI.AGENT.DISCOVER",
            {**fields, "pauses": True},
        )


async def _list_agents(server: Server, request: web.Request) -> dict[str, Any]:
    """Return the page of agents that the query parameters select."""
    unknown = request.query.keys() - _PARAMETERS
    if unknown:
        raise error(
            "INVALID_REQUEST",
            reason=f"unknown parameter {min(unknown)}; use {', '.join(sorted(_PARAMETERS))}",
        )
    page, size = _page(request.query.get("pageToken"), request.query.get("pageSize"), PAGE_SIZE)
    text = "text" if request.query.get("keywords", "0") not in ("", "0", "false") else "semantic"
    filters = {name: value for name, value in request.query.items() if name in _FILTERS}
    tags = [value for name, value in request.query.items() if name == "tag"]
    fields = {
        **filters,
        text: request.query.get("query", ""),
        "tags": tags,
        "page": page,
        "limit": size,
    }
    fields["verified"] = request.query.get("verified", "0").lower() not in ("0", "false")
    reply = await _discover(server, request, fields)
    items = [_entry(request, agent) for agent in reply["agents"]]
    incomplete = {"partial": True} if reply.get("partial") else {}
    return {"items": items, "total": reply["total"], **incomplete, **_next_page(reply, page, size)}


async def _search(server: Server, request: web.Request) -> dict[str, Any]:
    """Return the agents that fit the text in the body, with their scores."""
    try:
        body = json.loads(shallow(await request.text()))
        query = body["query"]
        text, filters = query["text"], dict(query.get("filter") or {})
    except ValueError, KeyError, TypeError:
        raise error(
            "INVALID_REQUEST",
            reason='the body must be like {"query": {"text": "what you need"}}',
        ) from None
    page, size = _page(body.get("pageToken"), body.get("pageSize"), PAGE_SIZE // 2)
    reply = await _discover(server, request, {"semantic": text, "page": page, "limit": size})
    entries = [
        {
            **_entry(request, agent),
            "score": round(100 * agent["score"]),
            "source": _base(request),
        }
        for agent in reply["agents"]
    ]
    return {
        "results": [entry for entry in entries if _passes(entry, filters)],
        **_next_page(reply, page, size),
    }


async def _manifest(request: web.Request) -> dict[str, Any]:
    """Return the manifest, whose only entry is this registry."""
    entry = {
        "identifier": _identifier(request, "agents"),
        "displayName": "Agents of mq9",
        "type": REGISTRY,
        "url": _base(request),
    }
    return {
        "entries": [
            {
                **entry,
                "representativeQueries": ["which agents can do this task?", "find an agent"],
            }
        ]
    }


def _handler(answer: Answer) -> Callable[[web.Request], Awaitable[web.Response]]:
    """Return a handler that replies with the page, or with an error as ARD describes it."""

    async def handle(request: web.Request) -> web.Response:
        try:
            return json_page(await answer(request))
        except TimeoutError:
            failure = error("UNAVAILABLE", reason="the search takes too long")
        except Mq9Error as problem:
            failure = problem.with_traceback(None)  # It would form a cycle with this frame.
        status, code = _status(failure)
        response = json_page({"errorCode": code, "message": failure.text}, status=status)
        if status == 401:
            response.headers["WWW-Authenticate"] = 'Basic realm="mq9", Bearer'
        return response

    return handle


def _status(failure: Mq9Error) -> tuple[int, str]:
    if WRONG_CREDENTIALS in failure.text:
        return 401, "UNAUTHENTICATED"
    if isinstance(failure, Forbidden):
        return 403, "PERMISSION_DENIED"
    if isinstance(failure, CapacityError):
        return 429, "RATE_LIMIT_EXCEEDED"
    return (400, "INVALID_ARGUMENT") if isinstance(failure, RequestError) else (503, "UNAVAILABLE")


def _page(token: object, size: object, default: int) -> tuple[int, int]:
    """Return the number and the size of a page.

    The token contains both, so that the next page has the same size.
    """
    try:
        page, _, token_size = str(token or "1").partition(".")
        return int(page), min(int(token_size or str(size or default)), PAGE_SIZE_MAX)
    except ValueError:
        raise error(
            "INVALID_REQUEST",
            reason="pageToken must come from a reply, and pageSize must be a number",
        ) from None


def _next_page(reply: dict[str, Any], page: int, size: int) -> dict[str, str]:
    return {"pageToken": f"{page + 1}.{size}"} if page * size < reply["total"] else {}


def _base(request: web.Request) -> str:
    return f"{request.scheme}://{request.host}/"


def _identifier(request: web.Request, name: str) -> str:
    host = url_host(_base(request))
    return f"urn:air:{host if ':' not in host else 'localhost'}:{name}"


def _entry(request: web.Request, agent: dict[str, Any]) -> dict[str, Any]:
    """An agent as an entry of ARD."""
    card = agent.get("agent_card")
    has_card = isinstance(card, dict)
    source: Any = card if has_card else agent
    entry = {
        "identifier": _identifier(request, address_of(agent["name"])),
        "displayName": agent["name"],
        "type": _CARD if has_card else _type_without_card(agent),
        "description": agent["description"],
        "tags": source.get("tags"),
        "capabilities": _skill_names(source),
        "version": source.get("version"),
        "updatedAt": datetime.fromtimestamp(agent["registered_at"], UTC)
        .isoformat()
        .replace("+00:00", "Z"),
        "metadata": {name: agent[name] for name in _METADATA if agent.get(name)},
        "data": card if has_card else _registered_body(agent),
    }
    return {name: value for name, value in entry.items() if value}


def _type_without_card(agent: dict[str, Any]) -> str:
    is_server = (
        "server.schema.json" in str(agent.get("$schema"))
        or "packages" in agent
        or "remotes" in agent
    )
    return _MCP if is_server else _AGENT


def _skill_names(source: dict[str, Any]) -> list[str]:
    skills = source.get("skills") or source.get("tools")
    if not isinstance(skills, list):
        return []
    names = (skill.get("name") for skill in skills if isinstance(skill, dict))
    return [name for name in names if isinstance(name, str)]


def _registered_body(agent: dict[str, Any]) -> dict[str, Any]:
    of_broker = _ADDED.union(_TRUST, _STANDING)
    return {name: value for name, value in agent.items() if name not in of_broker}


def _passes(entry: dict[str, Any], filters: Mapping[str, Any]) -> bool:
    """Whether an entry has one of the values of each filter.

    A dot leads to an inner field, as in `metadata.status`.
    """
    return all(
        set(map(str, _values(entry, path)))
        & set(map(str, wanted if isinstance(wanted, list) else [wanted]))
        for path, wanted in filters.items()
    )


def _values(entry: dict[str, Any], path: str) -> list[Any]:
    if path == "publisher":
        return [entry["identifier"].split(":")[2]]
    value: Any = entry
    for name in path.split("."):
        value = value.get(name) if isinstance(value, dict) else None
    return value if isinstance(value, list) else [value]
