"""Fixtures: an HTTP server with a tenant, and a task in one of its mailboxes."""

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from broker_node.access.rules.identities import new_api_key
from mq9.access.tenants import grants_of
from mq9.testing.server import MemoryServer
from tests.protocols.http.client import Http, Reply

KEYS = {name: new_api_key(name) for name in ("member", "shop")}
_numbers = count()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemoryServer]:
    """A server with an HTTP port, the tenant `acme`, and the users of KEYS."""
    access = tmp_path_factory.mktemp("site") / "access"
    users = [
        line.replace("user member", "user member groups=tenant:acme") for _, line in KEYS.values()
    ]
    access.write_text(
        "\n".join([*users, "tenant acme", *grants_of("acme"), "shop may send acme.>"])
    )
    with MemoryServer(http_port=0, access_file=str(access), token="operator") as server:
        yield server


class Job:
    """A task in a new mailbox of the tenant. `shop` is outside of the tenant, and may only send."""

    def __init__(self, site: MemoryServer) -> None:
        self.member, self.shop = (
            Http(site.server.ports["http_port"], key) for key, _ in KEYS.values()
        )
        self.box = f"jobs{next(_numbers)}"
        self.member.create(self.box)
        self.path = self.member.submit(self.box)
        self.full_path = f"acme.{self.path}"
        self.message = self.fetch()

    def fetch(self, wait_ms: int = 30_000) -> Any:
        """The next message, which becomes that of the worker."""
        self.message = next(iter(self.member.fetch(self.box, max_wait_ms=wait_ms)), None)
        return self.message

    def post(self, what: str, **fields: object) -> Reply:
        return self.member.post(f"{self.path}/{what}", {"fence": self.message["fence"], **fields})

    def update(self, **fields: object) -> None:
        reply = self.post("update", **fields)
        assert reply.status == 200, reply

    def steps(self) -> list[tuple[str, Any]]:
        return [
            (each["name"], each.get("value"))
            for each in self.member.get(f"{self.path}/steps").get("steps", [])
        ]


@pytest.fixture
def job(site: MemoryServer) -> Job:
    return Job(site)
