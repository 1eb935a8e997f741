"""Tasks that an earlier release has suspended finish in the present one, and repeat no finished step."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

import mq9
from mq9.client.consumers.consumer import GROUP_DEFAULT
from tests.cli.conftest import Cli
from tests.storage.stored_directories import needs_this_machine
from tests.storage.suspended.programs import HOUR_S, Shop
from tests.storage.suspended.recording import Recording, names, serve

pytestmark = [pytest.mark.anyio, pytest.mark.slow, needs_this_machine]
TIMEOUT_S: Final = 30


class Ending(NamedTuple):
    outcome: Any
    signal: str | None = None
    answer: int | None = None


ENDINGS: Final = {
    "sleep": Ending(None),
    "signal": Ending("cash", signal="cash"),
    "signal_in_time": Ending("cash", signal="cash"),
    "signal_too_late": Ending("unpaid"),
    "early_signal": Ending("early"),
    "question": Ending(3, answer=3),
    "second_question": Ending(["green", 3], answer=3),
    "unanswered": Ending(False),
    "subtask": Ending(["old pack sleep", None]),
    "subtasks": Ending(
        [["old pack quick", None], ["old pack sleep", None], ["old pack question", 3]], answer=3
    ),
    "branches": Ending([["old open sleep", None], ["old open signal", "cash"]], signal="cash"),
    "handled_failure": Ending(None),
    "compensation": Ending("cash", signal="cash"),
}


class Order(NamedTuple):
    """The stored task of one program, whose workers run."""

    client: mq9.Client
    task: mq9.Task
    shop: Shop
    notes: dict[str, Any]

    async def check_charge(self) -> None:
        """Only the unfinished step runs again, and the bank sees the idempotency key that it knows."""
        assert await self.task.result(timeout_s=TIMEOUT_S) == [
            "old reserve tea",
            "new charge",
            "new ship tea",
        ]
        assert self.shop.calls == ["charge", "ship tea"]
        assert self.shop.keys["charge"] == self.notes["keys"]["charge"]

    async def dead_letters(self) -> mq9.MailboxInfo:
        mailbox = await self.client.agent(self.shop.program).find_mailbox()
        return await self.client.mailbox_info(mailbox.dead_letter)


@pytest.fixture(scope="module", params=names("tasks"))
def recording(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Recording]:
    with serve(
        request.param, tmp_path_factory.mktemp("recording"), downtime_s=2 * HOUR_S
    ) as served:
        yield served


@pytest.fixture
async def order(recording: Recording, program: str) -> AsyncIterator[Order]:
    shop, notes = Shop(program, is_old=False), recording.notes[program]
    async with mq9.connect(recording.url, **recording.credentials) as client, shop.working(client):
        yield Order(client, client.task(notes["task"]), shop, notes)


@pytest.mark.parametrize("name", names("tasks"))
async def test_upgrade_ends_no_wait(name: str, tmp_path: Path) -> None:
    with serve(name, tmp_path, downtime_s=60) as served:
        async with mq9.connect(served.url, **served.credentials) as client:
            for program, notes in served.notes.items():
                status = await client.task(notes["task"]).status()
                expected = "no_worker" if program.startswith("interrupted") else notes["waiting"]
                assert (status.waiting_code or status.state) == expected, program


@pytest.mark.parametrize("program", ENDINGS)
async def test_task_continues_after_its_wait(order: Order, program: str) -> None:
    ending = ENDINGS[program]
    if ending.signal is not None:
        assert await order.task.signal("paid", ending.signal)
    if ending.answer is not None:
        assert await order.task.answer(ending.answer)
    assert await order.task.result(timeout_s=TIMEOUT_S) == [
        "old reserve tea",
        ending.outcome,
        "new ship tea",
    ]
    assert order.shop.calls == ["ship tea"]


@pytest.mark.parametrize("program", ["backoff", "backoff_nested", "retry_later", "failed_attempt"])
async def test_failed_step_keeps_its_key(order: Order) -> None:
    await order.check_charge()


@pytest.mark.parametrize("program", ["interrupted", "interrupted_nested", "interrupted_restart"])
async def test_interrupted_step_keeps_its_key(recording: Recording, program: str) -> None:
    shop, notes = Shop(program, is_old=False), recording.notes[program]
    async with mq9.connect(recording.url, **recording.credentials) as client:
        address = (await client.agent(program).find_mailbox()).mail_address
        ids = [message.msg_id for message in await client.query(address)]
        # the broker would wait 10 s for the old worker
        await client.ack(address, GROUP_DEFAULT, ids, outcome="release")
        async with shop.working(client):
            await Order(client, client.task(notes["task"]), shop, notes).check_charge()


@pytest.mark.parametrize("program", ["saved"])
async def test_task_continues_from_its_snapshot(order: Order) -> None:
    assert await order.task.result(timeout_s=TIMEOUT_S) == [
        "old count",
        "old count again",
        "new ship tea",
    ]
    assert order.shop.calls == ["ship tea"]


@pytest.mark.parametrize("program", ["canceled"])
async def test_cancellation_runs_the_stored_compensation(order: Order) -> None:
    await order.task.cancel()
    for each in (await order.client.task_list("canceled")).tasks:
        if each.id != order.task.id:
            await order.client.task(each.id).result(timeout_s=TIMEOUT_S)
    assert order.shop.calls == ["refund", "release"]


@pytest.mark.parametrize("program", ["batch"])
async def test_batch_has_the_results_of_both_releases(order: Order) -> None:
    results = await order.client.task_group(order.notes["group"]).results(timeout_s=TIMEOUT_S)
    assert results == [
        ["old reserve quick", None, "old ship quick"],
        ["old reserve tea", None, "new ship tea"],
    ]
    assert order.shop.calls == ["ship tea"]


@pytest.mark.parametrize("program", ["dead_retried"])
async def test_retry_resumes_a_task_with_a_dead_letter(order: Order) -> None:
    assert (await order.dead_letters()).messages == 1
    await order.task.retry()
    await order.check_charge()


@pytest.mark.parametrize("program", ["dead_redriven"])
async def test_redrive_resumes_a_task(order: Order, recording: Recording) -> None:
    cli, address = Cli(recording.url), (await order.dead_letters()).mail_address
    cli.env |= {f"MQ9_{name.upper()}": value for name, value in recording.credentials.items()}
    assert (await asyncio.to_thread(cli.ok, "dlq", "redrive", address, "--all")).lines == ["1"]
    await order.check_charge()
