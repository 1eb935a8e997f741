"""What only the Python client does with sealed messages, and with a real content policy. sdk/conformance tests the rest."""

import asyncio
from pathlib import Path

import pytest

import mq9
from tests.cli.conftest import Cli
from tests.support.keys import Keys, make_keys
from tests.support.server import ServerProcess

DOCUMENT = """
anyone may send, receive, manage >
check sealed.>  unsealed=reject
check cards.>   card=reject
check review.>  any=quarantine into=held
"""
CARD = "4111 1111 1111 1111"


@pytest.fixture
def keys(tmp_path: Path) -> Keys:
    return make_keys(tmp_path)


def test_without_an_event_loop(
    shared_server: ServerProcess, keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The planner has its keys in the variables."""
    with mq9.connect_sync(shared_server.url, **keys.options("translator")) as translator:
        monkeypatch.setenv("MQ9_KEY", keys.options("planner")["key"].read_text())
        monkeypatch.setenv("MQ9_AGENTS", str(keys.options("planner")["agents"]))
        with mq9.connect_sync(shared_server.url) as planner:
            box = translator.mailbox_create(ttl_s=600)
            planner.send(box.send_address, {"a": 1}, seal_for="translator")
            (closed,) = planner.query(box)
        for read in (lambda: closed.value, lambda: closed.text, closed.json):
            with pytest.raises(
                mq9.RequestError, match=r"for a key that this program does not have \(NOT_SEALED"
            ):
                read()
        message = translator.receive(box, sealed_only=True, timeout_s=30)
        assert (message.sender, message.json()) == ("planner", {"a": 1})


@pytest.mark.anyio
async def test_with_the_content_policy(server: ServerProcess, keys: Keys) -> None:
    runs: list[str] = []

    async def answer(text: str, task: mq9.RunningTask) -> str:
        runs.append(text)
        if text == "fail":
            raise mq9.TaskFailed(CARD)
        await task.save("half")
        await task.progress(CARD if text == "progress" else "half")
        return CARD

    async with asyncio.timeout(60), mq9.connect(server.url, **keys.options("translator")) as client:
        sealed, cards, review = [
            await client.mailbox_create(f"{name}.box") for name in ("sealed", "cards", "review")
        ]
        async with client.work(sealed, answer), client.work(cards, answer):
            with pytest.raises(mq9.Forbidden, match="POLICY_VIOLATION"):
                await client.send(sealed, "plain")
            assert (
                await (await client.submit(sealed, "result", seal_for="translator")).result()
                == CARD
            )
            with pytest.raises(mq9.TaskFailed, match=CARD):
                await (await client.submit(sealed, "fail", seal_for="translator")).result()
            for text in ("result", "progress"):
                with pytest.raises(mq9.TaskFailed, match="content policy: card"):
                    await (await client.submit(cards, text)).result()
        assert runs == ["result", "fail", "result", "progress"]
        receipt = await client.send(review, "hello")
        assert (receipt.quarantined, receipt.delayed) == (True, False)
    assert Cli(server.url).ok("send", review, "hello").out == "-1 quarantined\n"
