"""A conversation is sealed anew when it is used, and `mq9 key usage` shows what is left."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

import mq9
from broker_node.cli.security.key_usage import KeyScan
from mq9.adapters import SessionLink
from mq9.client.data.keys import Key, new_key
from mq9.client.data.sealing import Sealer
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

USER, OLD, NEW = new_key("user"), new_key("support"), new_key("support")


def options(own: list[Key], listed: list[Key]) -> dict[str, Any]:
    return {
        "key": "\n".join(key.private_line() for key in own),
        "agents": "\n".join(key.public_line() for key in (USER, *listed)),
    }


async def remember(text: str, task: mq9.RunningTask) -> list[str]:
    """Append a text and a thread state, and return the earlier ones."""
    link = SessionLink(task.link)
    stored = await link.read(enter=True)
    assert stored is not None
    await link.append(stored.session, {"text": text, "more": "x" * 200_000 * (text == "large")})
    await link.append(stored.session, {"text": f"after {text}", "state": 1}, key="state")
    return [entry["text"] for entry in stored.entries.values()]


class Chat:
    """One conversation, whose agent starts with other keys for each turn."""

    def __init__(self, url: str, operator: mq9.Client, box: str, session: str) -> None:
        self.url, self.operator, self.box, self.session = url, operator, box, session

    async def turn(self, text: str, own: list[Key], listed: list[Key], run: Any = remember) -> Any:
        async with (
            mq9.connect(self.url, **options([USER], listed)) as user,
            mq9.connect(self.url, **options(own, listed)) as agent,
            agent.work(self.box, run),
        ):
            task = await user.submit(self.box, text, session=self.session, seal_for="support")
            return await task.result(timeout_s=60)

    async def keys(self) -> set[str]:
        scan = KeyScan(self.operator, Sealer(**options([OLD, NEW], [])), self.session)
        return {use.key_id async for use in scan.uses() if use.kind == "conversation"}

    async def entries(self) -> list[mq9.Message]:
        return [each async for each in self.operator.query_all(self.session, tags=["history"])]


@pytest.fixture
async def chat(shared_server: ServerProcess) -> AsyncIterator[Chat]:
    async with mq9.connect(shared_server.url) as operator:
        box, session = [await operator.mailbox_create(ttl_s=600) for _ in range(2)]
        yield Chat(shared_server.url, operator, box, session)


async def test_one_turn_frees_a_conversation_of_the_old_key(chat: Chat) -> None:
    await chat.turn("large", [OLD], [OLD])
    await chat.turn("b", [OLD, NEW], [OLD])
    assert await chat.keys() == {OLD.id}
    tasks = [each.headers["mq9-of-task"] for each in await chat.entries()]
    assert await chat.turn("c", [OLD, NEW], [OLD, NEW]) == ["large", "b", "after b"]
    assert await chat.keys() == {NEW.id}
    assert [each.headers["mq9-of-task"] for each in await chat.entries()][:3] == tasks
    assert await chat.turn("d", [NEW], [NEW]) == ["large", "b", "c", "after c"]
    assert len(await chat.entries()) == 5


async def test_outdated_replica_does_not_seal_back(chat: Chat) -> None:
    await chat.turn("a", [OLD, NEW], [OLD, NEW])
    first = (await chat.entries())[0].msg_id
    await chat.turn("b", [OLD, NEW], [OLD])
    assert (await chat.entries())[0].msg_id == first


async def test_interrupted_pass_repeats_no_entry(chat: Chat) -> None:
    async def copy_the_first(_: str, task: mq9.RunningTask) -> None:
        link = SessionLink(task.link)
        stored = await link.read(enter=True)
        assert stored is not None
        place, entry = next(iter(stored.entries.items()))
        await link.append(stored.session, entry | {"place": place})

    for text in "ab":
        await chat.turn(text, [OLD], [OLD])
    await chat.turn("", [OLD], [OLD], copy_the_first)
    assert await chat.turn("c", [OLD, NEW], [OLD, NEW]) == ["a", "b", "after b"]
    assert await chat.keys() == {NEW.id}


async def test_worker_drops_only_its_own_entries(chat: Chat) -> None:
    async def drop(_: str, task: mq9.RunningTask) -> None:
        await task.link.command("TASK.HISTORY", {"drop": [1, 999]})

    await chat.operator.send(chat.session, "of the owner", tags=["history"])
    await chat.turn("", [OLD], [OLD], drop)
    assert [each.text for each in await chat.entries()] == ["of the owner"]
