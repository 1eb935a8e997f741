"""Registers the agents that `agent_files.py` has found, and reports those that failed.

Other people choose the names of these agents, so two different agents can have the same one.
Therefore, a download replaces only an agent that came from the same URL, and no file replaces an
agent that came from a URL. A registration names its source in `source_url`, or in `source_hash` for
a file or folder.
"""

import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import msgspec

from mq9.cards.addresses import endpoints_of
from mq9.cards.canonical import ADDED_FIELDS
from mq9.cli.agents.agent_files import DefinitionReader, FoundDefinition, Problem
from mq9.cli.common import exits, output
from mq9.cli.common.pipeline import async_iterator, pipelined
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import DISCOVER_DEPTH_MAX, DISCOVER_LIMIT_MAX
from mq9.errors import Forbidden, RequestError, error

if TYPE_CHECKING:
    from mq9.cli.common.command import Session
    from mq9.client.client import Client

# The number of concurrent registrations.
WINDOW: Final = internal_bound("cli.agent_load.window", 64)
# A request may take this multiple of --timeout, because the broker replies only when its language
# model has read all agents that arrived earlier.
TIMEOUT_FACTOR: Final = 12
NAMES_SHOWN: Final = 10


@dataclass(slots=True)
class AgentLoader:
    """One run of `mq9 agent load` or `mq9 agent import`."""

    reader: DefinitionReader
    ttl_s: int = 0  # for agents whose definition has no TTL
    source_hash: int = 0  # identifies the file or folder; 0 for other sources
    registered: list[str] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    outdated: list[str] = field(default_factory=list)  # see `_find_outdated`

    async def run(self, session: Session) -> None:
        """Register all agents, and add those that fail to the problems of the reader.

        An error that is not about one agent is raised, for example if the broker is unreachable.
        """
        if not self.reader.found:
            return
        async with session.client() as client:
            with output.progress("registering", len(self.reader.found)) as bar:

                async def register_one(found: FoundDefinition) -> None:
                    await self._register(client, found)
                    bar.update(1)

                await pipelined(async_iterator(self.reader.found), register_one, WINDOW)
            if self.registered:
                with suppress(Forbidden):  # The user may register agents, but not see them.
                    await self._find_outdated(client)

    async def _find_outdated(self, client: Client) -> None:
        """Find the agents with another name, but the same source or endpoint as a loaded one."""
        from mq9.cards.download import is_same_source  # noqa: PLC0415  # needs HTTP and TLS

        found = self.reader.found
        names = {each.name for each in found} | {each.name for each in self.reader.problems}
        endpoints = {url for each in found for url in _endpoints(each.body)}
        async for agent in _all_agents(client):
            if agent["name"] in names or "instance" in agent:
                continue
            url = agent.get("source_url")
            has_same_url = url and is_same_source(str(url), found[0].url)
            has_same_file = self.source_hash and agent.get("source_hash") == self.source_hash
            if has_same_url or has_same_file or endpoints & _endpoints(agent):
                self.outdated.append(agent["name"])

    def finish(self, values: dict[str, Any], text: str, *, as_json: bool) -> None:
        """Print the result and the problems. Exits if there was one."""
        if self.replaced:
            output.note(f"replaced an earlier registration: {_first_names(self.replaced)}")
        if self.outdated:
            output.note(
                f"still registered with the same source or endpoint: {_first_names(self.outdated)}; "
                "after a rename, `mq9 agent unregister NAME` removes the old entry"
            )
        if self.registered and self.reader.left_out and not as_json:
            left_out = sorted(self.reader.left_out)
            output.note(f"fields that are not published: {_first_names(left_out)}")

        problems = self.reader.problems
        if not problems:
            output.result(values, text, as_json=as_json)
            return
        if as_json:
            output.json_line({**values, "errors": [_problem_json(each) for each in problems]})
        else:
            if self.registered:
                output.line(text)
            for each in problems:
                output.note(f"error: {each}")
        sys.exit(exits.FAILED if self.registered else problems[0].exit_code)

    def _mark_of_file(self, body: dict[str, Any]) -> dict[str, Any]:
        """Return the field that marks a card as imported, without breaking its signature."""
        if "signatures" not in body:
            return {"source_hash": self.source_hash}
        # Brokers verify a card with all of these fields or with none, and `source_url` is one.
        return {"source_url": ""} if ADDED_FIELDS.isdisjoint(body) else {}

    async def _register(self, client: Client, found: FoundDefinition) -> None:
        defaults = {"ttl": self.ttl_s} if self.ttl_s else {}
        body = {**defaults, **found.body}
        if found.url:
            body["source_url"] = found.url
        try:
            is_changed = await _check_replacement(client, found, body)
            if not found.url:
                body |= self._mark_of_file(found.body)
            await client.agent_register(body, timeout_s=TIMEOUT_FACTOR * client.timeout_s)
        except RequestError as failure:
            self.reader.problems.append(
                Problem(found.place, found.name, failure, exits.exit_code(failure))
            )
            return
        self.registered.append(found.name)
        if is_changed:
            self.replaced.append(found.name)


async def _all_agents(client: Client) -> AsyncIterator[dict[str, Any]]:
    """Yield as many agents as DISCOVER lists, the newest first."""
    timeout_s = TIMEOUT_FACTOR * client.timeout_s
    for page in range(1, DISCOVER_DEPTH_MAX // DISCOVER_LIMIT_MAX + 1):
        agents = await client.agent_discover(
            status="any", limit=DISCOVER_LIMIT_MAX, page=page, timeout_s=timeout_s
        )
        for agent in agents:
            yield agent
        if page * DISCOVER_LIMIT_MAX >= agents.total:
            return


def _endpoints(body: dict[str, Any]) -> set[str]:
    card = body.get("agent_card")
    return endpoints_of(card if isinstance(card, dict) else body)


def _first_names(names: list[str]) -> str:
    text = ", ".join(names[:NAMES_SHOWN])
    if len(names) > NAMES_SHOWN:
        text += f" and {len(names) - NAMES_SHOWN} more"
    return text


def _problem_json(problem: Problem) -> dict[str, str]:
    return {
        "place": problem.place,
        "name": problem.name,
        "error": problem.failure.text,
        "code": problem.failure.code,
    }


async def _check_replacement(client: Client, found: FoundDefinition, body: dict[str, Any]) -> bool:
    """Return whether `body` changes a registration with the same name that was not downloaded.

    Raises INVALID_REQUEST if that registration has another `source_url`, and must stay.
    """
    from mq9.cards.download import is_same_source  # noqa: PLC0415  # needs HTTP and TLS

    name = found.name
    if not name or name.endswith("*"):  # DISCOVER would read it as a prefix.
        return False
    fields = {"name": name, "status": "any", "limit": 1}
    timeout_s = TIMEOUT_FACTOR * client.timeout_s
    try:
        reply = await client.command("AGENT.DISCOVER", fields=fields, timeout_s=timeout_s)
    except Forbidden:  # The user may register agents, but not see them.
        return False
    if not reply["agents"]:
        return False
    registered = reply["agents"][0]
    source = registered.get("source_url") or ""
    if not is_same_source(source, found.url):
        origin = f"from {source}" if source else "from another source"
        raise error(
            "INVALID_REQUEST",
            reason=f"an agent with this name is registered {origin}; it is not replaced",
        )
    earlier: dict[str, Any] = msgspec.json.decode(registered.get("agent_info") or "{}")
    ignored = {"source_hash": 0, "source_url": ""}
    is_changed = (earlier | ignored) != (body | ignored)
    return is_changed and not source
