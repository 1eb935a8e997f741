"""The four ways between a caller and its agent, and their exceptions, which the manual lists."""

import re
import secrets
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

import mq9
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from tests.features.federation.linked_servers import (
    TOKEN,
    USER_LINE,
    eu_settings,
    status_when,
    us_settings,
)
from tests.support.server import ServerProcess

_MANUAL: Final = Path(__file__).parents[2] / "docs/run/federation.md"
_SECTION: Final = _MANUAL.read_text().split("## Differences from a local task")[1].split("\n## ")[0]
# By feature: how it differs across a link, and how with a seal. Empty texts mean not at all.
EXCEPTIONS: Final = {
    feature.strip(): (linked.strip(), sealed.strip())
    for feature, linked, sealed in re.findall(r"^\|(.*)\|(.*)\|(.*)\|$", _SECTION, re.MULTILINE)[2:]
}


@dataclass
class Way:
    """A caller in `us`, and an agent with a new mailbox in `us` or in `eu`."""

    caller: Any
    agent: Any
    box: str
    is_linked: bool
    is_sealed: bool

    def address(self, name: str = "") -> str:
        """Return the agent's mailbox, or another one of its cluster, as the caller writes it."""
        return (name or self.box) + ("@eu" if self.is_linked else "")

    def sealed_for(self, recipient: str = "translator") -> dict[str, str]:
        return {"seal_for": recipient} if self.is_sealed else {}

    async def submit(self, payload: object, **options: Any) -> Any:
        return await self.caller.submit(self.address(), payload, **self.sealed_for(), **options)

    def differs(self, feature: str) -> bool:
        linked, sealed = EXCEPTIONS[feature]
        return bool((self.is_linked and linked) or (self.is_sealed and sealed))

    def refusal_of(self, feature: str) -> AbstractContextManager[object]:
        """Expect a refusal if the manual lists one for this way, and otherwise none."""
        if not self.differs(feature):
            return nullcontext()
        return pytest.raises(DriverError, match=r"INVALID_(REQUEST|ADDRESS)")


async def new_mailbox(client: Any, prefix: str = "") -> str:
    name = f"{prefix}box{secrets.token_hex(6)}"
    await client.mailbox_create(name)
    return name


@pytest.fixture(scope="session")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, ServerProcess]]:
    """The servers `us` and `eu`, with a link."""
    directory = tmp_path_factory.mktemp("eu")
    document = f"{USER_LINE}\nus may send, receive, manage >\n"
    with ExitStack() as stack:
        eu = ServerProcess(directory, **eu_settings(directory, document)).start()
        stack.callback(eu.stop)
        access = tmp_path_factory.mktemp("access") / "us.txt"
        access.write_text("eu may send, receive >\ncheck $peers.eu.sealed.> unsealed=reject\n")
        settings: dict[str, Any] = us_settings(eu.url) | {"access_file": str(access)}
        us = ServerProcess(tmp_path_factory.mktemp("us"), **settings).start()
        stack.callback(us.stop)
        yield {"us": us, "eu": eu}
    for server in (us, eu):
        server.check_log()


@pytest.fixture(params=["local", "linked", "sealed", "both"])
async def way(request: pytest.FixtureRequest, sites: dict[str, ServerProcess], sdk: Driver) -> Way:
    is_linked, is_sealed = (request.param in (each, "both") for each in ("linked", "sealed"))
    async with mq9.connect(sites["us"].url, token=TOKEN) as operator:
        await status_when(operator, lambda status: status["connected"])
    caller = await sdk.connect(sites["us"].url, token=TOKEN, **PLANNER)
    agent = await sdk.connect(sites["eu" if is_linked else "us"].url, token=TOKEN, **TRANSLATOR)
    box = await new_mailbox(agent, "sealed." if is_sealed else "")
    return Way(caller, agent, box, is_linked, is_sealed)
