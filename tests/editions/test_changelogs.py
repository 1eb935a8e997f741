"""Programs that follow the changelog of a release. Each docstring begins with that release."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest

import mq9
from mq9.testing import simulate
from mq9.testing.server import MemoryServer
from tests.editions.processes import run

pytestmark = pytest.mark.anyio

BREAKING_LOOP = """
import atexit, os, signal, sys, mq9
atexit.register(print, "atexit")
try:
    with mq9.connect_sync(sys.argv[1], timeout_s=60) as client:
        box = client.mailbox_create()
        client.send(box, "job")
        for message in client.consume(box):
            os.kill(os.getpid(), signal.SIGTERM)
            message.ack()
            break
finally:
    print("finally")
"""


@pytest.fixture(autouse=True)
def release(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    name = str(request.function.__doc__).partition(":")[0]
    monkeypatch.delenv("MQ9_EDITION", raising=False)
    if name != "0.9":
        monkeypatch.setenv("MQ9_EDITION", name)
    monkeypatch.setenv("MQ9_AGENT_KEY", "k" * 32)
    return name


@pytest.fixture
async def client(release: str) -> AsyncIterator[mq9.Client]:
    with MemoryServer(**({} if release == "0.9" else {"edition": release})) as server:
        async with mq9.connect(server.url, timeout_s=60) as connected:
            yield connected


class Declined(Exception):
    pass


class Bank:
    """It declines the first payment."""

    def __init__(self) -> None:
        self.has_declined = False
        self.paid: list[str] = []

    async def pay(self, method: str) -> str:
        if not self.has_declined:
            self.has_declined = True
            raise Declined(method)
        self.paid.append(method)
        return method


async def test_retry_later_repeats_the_failed_call() -> None:
    """0.8: also after the function has sent a notice."""
    bank, notices = Bank(), []

    async def payment(_, task):
        try:
            return await task.step("pay", bank.pay, "card")
        except Declined:
            await task.step("notify", notices.append, "later")
        raise mq9.RetryLater(1)

    assert ((await simulate(payment)).result, bank.paid, notices) == ("card", ["card"], ["later"])


async def test_changed_token_repeats_no_step() -> None:
    """0.8: the token is new in each run."""
    tokens, used = iter(range(100)), []

    async def upload(_, task):
        await task.step("upload", used.append, f"token {next(tokens)}")
        await task.sleep("cool down", 3600)

    await simulate(upload)
    assert used == ["token 0"]
    assert next(tokens) > 1


@pytest.mark.parametrize(("answer", "result"), [("no", "kept"), ("yes", "paid")])
async def test_untyped_no_does_not_approve(answer: str, result: str) -> None:
    """0.8: the answer is a condition."""

    async def payment(_, task):
        if await task.ask("Pay?"):
            return "paid"
        return "kept"

    assert (await simulate(payment, answers={"Pay?": answer})).result == result


@pytest.mark.slow
async def test_excluded_agent_gets_no_routed_work(client: mq9.Client) -> None:
    """0.8: its requests go to the best remaining agent, until it is restored."""
    need = mq9.Capability("cancel an order")
    async with client.agent("special", "Cancels orders"), client.agent("general", "Handles orders"):
        await client.agent_exclude("special")
        assert (await client.agent_route(need)).agent == "general"
        await client.agent_restore("special")
        assert (await client.agent_route(need)).agent == "special"


@pytest.mark.slow
async def test_client_watches_agents(client: mq9.Client) -> None:
    """0.8: a snapshot comes first, and then each change."""
    async with aclosing(client.agent_watch()) as updates:
        assert (await anext(updates)).is_snapshot
        await client.agent_register({"name": "clerk"})
        assert [each["name"] for each in (await anext(updates)).changed] == ["clerk"]


@pytest.mark.slow
async def test_context_has_earlier_messages_in_utf8(client: mq9.Client) -> None:
    """0.8: a conversation is not limited to ASCII."""
    desk, talk = await client.mailbox_create("desk"), await client.mailbox_create("talk")
    await client.send(desk, "A hotel in Zürich", session=talk)
    await client.send(desk, "And the way back?", session=talk, context=2048)
    _, question = await client.fetch(desk, deliver="earliest")
    assert [each["text"] for each in question.context] == ["A hotel in Zürich"]


@pytest.mark.parametrize("cause", [None, ConnectionError("the warehouse is down")])
async def test_error_with_a_fallback_stays_final(cause: Exception | None) -> None:
    """0.9: the wallet has paid, so a later RetryLater must not charge the card."""
    bank, delays_s = Bank(), [1]

    async def shop(_, task):
        try:
            await task.step("card", bank.pay, "card")
        except Declined:
            await task.step("wallet", bank.pay, "wallet")
        if delays_s:
            raise mq9.RetryLater(delays_s.pop()) from cause

    await simulate(shop)
    assert bank.paid == ["wallet"]


async def test_named_error_runs_again() -> None:
    """0.9: also after another step."""
    bank = Bank()

    async def payment(_, task):
        try:
            return await task.step("pay", bank.pay, "card")
        except Declined as refusal:
            await task.step("notify", str, "later")
            raise mq9.RetryLater(1) from refusal

    assert (await simulate(payment)).result == "card"


@pytest.mark.parametrize(("answer", "result"), [("n", "stopped"), ("Yes", "deployed")])
async def test_no_stays_a_text_where_it_is_read(answer: str, result: str) -> None:
    """0.9: an empty answer would deploy."""

    async def deploy(_, task):
        given = await task.ask("Deploy? [Y/n]")
        if not given or given.lower().startswith("y"):
            return "deployed"
        return "stopped"

    assert (await simulate(deploy, answers={"Deploy? [Y/n]": answer})).result == result


@pytest.mark.slow
async def test_work_goes_only_to_a_successor(client: mq9.Client) -> None:
    """0.9: the other agent has another job, unless the operator names it."""
    need = mq9.Capability("cancel an order")
    async with client.agent("special", "Cancels orders"), client.agent("general", "Handles orders"):
        await client.agent_exclude("special")
        with pytest.raises(mq9.NotFound, match="NO_AGENT"):
            await client.submit(need, "order 7")
        await client.agent_exclude("special", successor="general")
        assert (await client.agent_route(need)).agent == "general"


@pytest.mark.slow
async def test_reads_are_complete_behind_a_backlog(client: mq9.Client) -> None:
    """0.9: for `query_all`, and for a group that fetches by tag."""
    box = await client.mailbox_create()
    await asyncio.gather(*(client.send(box, "other") for _ in range(1100)))
    await client.send(box, "mine", tags=["vip"])
    assert len([each async for each in client.query_all(box)]) == 1101
    fetched = await client.fetch(box, group_name="vip", deliver="earliest", tags=["vip"])
    assert [each.text for each in fetched] == ["mine"]


@pytest.mark.slow
def test_cleanup_runs_after_sigterm_and_break() -> None:
    """0.9: both `finally` and the exit handlers."""
    with MemoryServer() as server:
        done = run(sys.executable, "-c", BREAKING_LOOP, server.url)
    assert (done.returncode, done.stdout.split()) == (0, ["finally", "atexit"]), done.stderr
