"""Tenants for tests. With MQ9_TEST_TENANTS=shop,other, the conformance suite runs in one after the other, on the same brokers."""

import os
from collections.abc import Iterable, Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import pytest

from mq9.access.tenants import EXACT, grants_of, inbox_prefix
from tests.support.later import BrokersWithUsers, open_scene
from tests.support.nats_in_process import NatsClient

SELECTED: Final = [name for name in os.environ.get("MQ9_TEST_TENANTS", "").split(",") if name]


def key_of(user: str) -> str:
    digest = sha256(user.encode()).hexdigest()
    return f"mq9_{digest[:16]}_{digest}"


def user_line(user: str, tenant: str) -> str:
    key = key_of(user)
    return f"user {user} groups=tenant:{tenant} key={key.split('_')[1]}:{sha256(key.encode()).hexdigest()}"


def tenant_lines(*names: str) -> list[str]:
    """What `mq9 tenant add` writes, without a quota."""
    return [
        line
        for name in names
        for line in (f"tenant {name} {EXACT}", user_line(name, name), *grants_of(name))
    ]


def write_document(path: Path, lines: Iterable[str]) -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines))
    return str(path)


def selected_settings(directory: Path) -> dict[str, Any]:
    """Those of a broker that has the selected tenants."""
    return (
        {"access_file": write_document(directory / "tenants", tenant_lines(*SELECTED))}
        if SELECTED
        else {}
    )


@pytest.fixture(params=["server", "b"])
def scene(request: pytest.FixtureRequest) -> Iterator[BrokersWithUsers]:
    """One server, and a cluster in which each broker leads some mailboxes of the test."""
    with open_scene(request.param) as scene:
        yield scene


def enter(
    scene: BrokersWithUsers, user: str, tenant: str = "", *, is_far: bool = False
) -> NatsClient:
    """A connection of a user with the inboxes of its tenant, which has its name by default."""
    client = scene.connect(key_of(user), is_far=is_far)
    client.inbox = f"{inbox_prefix(tenant or user)}.{id(client)}"
    client.subscribe(client.inbox)
    return client
