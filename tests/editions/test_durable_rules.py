"""Durable functions of earlier releases, each beside the opposite program of release 0.9."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

import mq9
from mq9.client.data.content import LOADED_BYTES_MAX
from mq9.errors import error
from mq9.testing import simulate
from mq9.testing.server import MemoryServer

pytestmark = pytest.mark.anyio


class Down(Exception):
    pass


class Services:
    """Each service in `outages` fails that often. `used` lists the successful calls."""

    def __init__(self, **outages):
        self.outages, self.used = outages, []

    async def use(self, name, failure=Down):
        if self.outages.get(name):
            self.outages[name] -= 1
            raise failure(f"{name} is down")
        self.used.append(name)
        return name

    async def step(self, task, name):
        return await task.step(name, self.use, name)

    async def agent(self):
        import pydantic_ai  # noqa: PLC0415  # It is slow, and most tests do not need it.
        from pydantic_ai.models.function import FunctionModel  # noqa: PLC0415

        from mq9.integrations.pydantic_ai import run_agent  # noqa: PLC0415

        async def respond(_messages, _info):
            return pydantic_ai.ModelResponse([pydantic_ai.TextPart(await self.use("model"))])

        await run_agent(pydantic_ai.Agent(FunctionModel(respond), name="a"), "Hi", stream=False)


@pytest.mark.parametrize(("edition", "again"), [("0.7", []), ("0.8", ["bob"]), ("", [])])
async def test_batch_that_defers_without_naming_its_error(monkeypatch, edition, again):
    monkeypatch.setenv("MQ9_EDITION", edition)
    services, delays_s = Services(bob=1), [1]

    async def newsletter(_, task):
        for name in ("ann", "bob", "cy"):
            with suppress(Down):
                await services.step(task, name)
        if delays_s:
            raise mq9.RetryLater(delays_s.pop())

    await simulate(newsletter)
    assert services.used == ["ann", "cy", *again]


@pytest.mark.parametrize("has_fallback", [False, True])
async def test_on_abort_alone_is_no_fallback(has_fallback):
    services, delays_s = Services(card=1), [1]

    async def order(_, task):
        with suppress(Down):
            await services.step(task, "card")
        await task.on_abort("undo", services.use, "undo")
        if has_fallback:
            await services.step(task, "wallet")
        if delays_s:
            raise mq9.RetryLater(delays_s.pop())

    await simulate(order)
    assert services.used == ["wallet" if has_fallback else "card"]


@pytest.mark.slow
async def test_on_abort_with_the_result_of_an_optional_step():
    """0.9 goes on without the gift. The retry changes the argument, and must not pause the task."""
    services, delays_s, returned = Services(gift=1), [0], asyncio.Queue()

    async def take_back(gift):
        returned.put_nowait(gift)

    async def order(_, task):
        gift = None
        with suppress(Down):
            gift = await services.step(task, "gift")
        await task.on_abort("undo", take_back, gift)
        if delays_s:
            raise mq9.RetryLater(delays_s.pop())
        raise mq9.TaskFailed("sold out")

    with MemoryServer() as server:
        async with mq9.connect(server.url) as client, asyncio.timeout(30):
            box = await client.mailbox_create()
            async with client.work(box, order):
                await client.submit(box, 1)
                assert await returned.get() == "gift"


@pytest.mark.slow
@pytest.mark.parametrize("form", ["no reply: {}", "{}", "{!r}", "from None"])
async def test_agent_runs_again_after_an_alert(form):
    services = Services(model=2)

    async def support(_, task):
        try:
            return await services.agent()
        except Down as failure:
            await services.step(task, "alert")
            if form == "from None":
                raise RuntimeError("no reply") from None
            raise RuntimeError(form.format(failure))  # noqa: B904  # as programs do

    await simulate(support, attempts=3)
    assert services.used == ["alert", "model"]


@pytest.mark.slow
@pytest.mark.parametrize(("edition", "again"), [("0.8", ["model"]), ("", [])])
@pytest.mark.parametrize("step", ["alert", "refund"])
async def test_handler_that_does_not_name_the_error(monkeypatch, step, edition, again):
    """The pair: after the alert, 0.8 needs the agent. After the refund, it would pay twice."""
    monkeypatch.setenv("MQ9_EDITION", edition)
    services, problems = Services(model=1), ["no reply" if step == "alert" else "no stock"] * 3

    async def support(_, task):
        try:
            await services.agent()
        except Down:
            await services.step(task, step)
            if problems:
                raise RuntimeError(problems.pop())  # noqa: B904  # as programs do

    await simulate(support, attempts=4)
    assert services.used == [step, *again]


@pytest.mark.slow
async def test_later_outage_with_the_same_words_repeats_no_agent():
    services = Services(model=1, embedding_model=1)

    async def support(_, task):
        try:
            await services.agent()
        except Down:
            await services.step(task, "refund")
        await services.use("embedding_model")

    await simulate(support, attempts=2)
    assert services.used == ["refund", "embedding_model"]


@pytest.mark.slow
@pytest.mark.parametrize(("call", "remedy"), [("agent", "from error"), ("subtask", "in a loop")])
async def test_task_that_defers_for_a_failed_agent_says_so(call, remedy):
    services, delays_s, has_deferred = Services(model=1), [3600, *[0] * 5], asyncio.Event()

    async def refuse(_):
        raise mq9.TaskFailed("closed")

    async def support(_, task):
        with suppress(Down, mq9.TaskFailed):
            await (services.agent() if call == "agent" else task.call(bank, "pay"))
        await services.step(task, "alert")
        if len(delays_s) == 1:
            has_deferred.set()
        raise mq9.RetryLater(delays_s.pop())

    with MemoryServer() as server:
        async with mq9.connect(server.url, timeout_s=60) as client:
            box, bank = await client.mailbox_create(), await client.mailbox_create()
            async with client.work(bank, refuse), client.work(box, support):
                task = await client.submit(box, 1)
                await has_deferred.wait()
                while (status := await task.status()).waiting_code != "sleep":
                    assert not status.has_ended
    assert remedy in status.waiting


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accident", "outages", "edition"),
    [("step", 3, ""), ("I/O", 3, ""), ("other", 3, ""), ("later", 3, ""), ("later", 1, "0.8")],
)
async def test_only_edition_0_8_runs_an_agent_after_its_fallback(
    monkeypatch, accident, outages, edition
):
    monkeypatch.setenv("MQ9_EDITION", edition)
    services = Services(model=1, stock=outages)

    async def support(_, task):
        try:
            await services.agent()
        except Down:
            await services.step(task, "refund")
            if accident == "step":
                await services.step(task, "stock")
            elif accident != "later":
                await services.use("stock", ConnectionError if accident == "I/O" else Down)
        if accident == "later":
            await services.use("stock")

    await simulate(support, attempts=4)
    assert services.used == (["refund", "model", "stock"] if edition else ["refund", "stock"])


@pytest.mark.slow
async def test_edition_0_8_catches_a_missing_key_after_on_abort(monkeypatch):
    monkeypatch.setenv("MQ9_EDITION", "0.8")

    def notify():
        raise error("NO_KEY", reason="the list of agents lacks the recipient")

    async def order(_, task):
        await task.on_abort("undo", int)
        try:
            await task.step("notify", notify)
        except mq9.Mq9Error as failure:
            return failure.code

    with MemoryServer() as server:
        async with mq9.connect(server.url) as client:
            box = await client.mailbox_create()
            async with client.work(box, order):
                assert await (await client.submit(box, 1)).result(timeout_s=30) == "NO_KEY"


@pytest.mark.parametrize(("edition", "result"), [("0.7", "other"), ("0.8", "no"), ("", "other")])
async def test_no_before_a_look_for_a_yes(monkeypatch, edition, result):
    monkeypatch.setenv("MQ9_EDITION", edition)

    async def deploy(_, task):
        answer = await task.ask("Deploy?")
        if not answer:
            return "no"
        return "yes" if answer.startswith("y") else "other"

    assert (await simulate(deploy, answers={"Deploy?": "no"})).result == result


@pytest.mark.parametrize("edition", ["0.7", "0.8", ""])
async def test_no_from_a_helper_is_a_plain_text_in_edition_0_7(monkeypatch, edition):
    monkeypatch.setenv("MQ9_EDITION", edition)

    async def review(task):
        return await task.ask("Deploy?")

    async def deploy(_, task):
        answer = await review(task)
        return [type(answer) is str, answer or "approve"]

    outcome = await simulate(deploy, answers={"Deploy?": "no"})
    assert outcome.result == ([True, "no"] if edition == "0.7" else [False, "approve"])


@pytest.mark.parametrize("size", [10, 3 << 20])
@pytest.mark.parametrize("edition", ["", "0.8"])
def test_opened_file_can_be_overwritten(monkeypatch, tmp_path, size, edition):
    monkeypatch.setenv("MQ9_EDITION", edition)
    path = tmp_path / "report"
    path.write_bytes(b"a" * size)
    with mq9.File(path).open() as content:
        path.write_bytes(b"b")
        assert (content.size, content.read()) == (size, b"a" * size)


@pytest.mark.slow
def test_snapshot_needs_no_space_for_a_temporary_file(tmp_path):
    path, size = tmp_path / "report", 3 << 20
    path.write_bytes(b"a" * size)
    program = """
import os, resource, sys, mq9
file = mq9.File(sys.argv[1])
resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))
with file.open() as content:
    os.truncate(sys.argv[1], 0)
    print(content.read().count(b"a"))
"""
    assert int(subprocess.check_output([sys.executable, "-B", "-c", program, path])) == size


def test_huge_file_is_read_in_place(tmp_path):
    with (tmp_path / "video").open("wb", buffering=0) as file:
        file.truncate(LOADED_BYTES_MAX + 1)
        with mq9.File(tmp_path / "video").open() as content:
            file.write(b"new")
            assert content.read(3) == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("place", ["function", "item", "timeout"])
async def test_cancellation_between_two_retries_compensates(place):
    services, is_retrying, is_undone = Services(hotel=1), asyncio.Event(), asyncio.Event()

    async def undo():
        is_undone.set()

    async def flight():
        if services.used:
            is_retrying.set()
            await asyncio.Future()
        raise Down

    async def trip(_, task):
        async def book(_=None):
            with suppress(Down):
                await services.step(task, "hotel")
            with suppress(Down):
                await task.step("flight", flight)
            await task.on_abort("undo", undo)
            raise mq9.RetryLater(0)

        if place == "timeout":
            async with task.timeout("day", 86_400):
                await book()
        await (task.map("trips", book, [1]) if place == "item" else book())

    with MemoryServer() as server:
        async with mq9.connect(server.url) as client, asyncio.timeout(30):
            box = await client.mailbox_create()
            async with client.work(box, trip):
                task = await client.submit(box, 1)
                await is_retrying.wait()
                await task.cancel()
                await is_undone.wait()
    assert services.used == ["hotel"]
