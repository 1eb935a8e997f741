"""A bulk action fixes its set when it starts, and a list of dead letters says where it stops."""

import asyncio

import pytest

import mq9
from mq9.cli.mailboxes.redrive import GROUP
from mq9.cli.tasks.task import _has_asked
from mq9.testing.server import MemoryServer
from tests.cli.conftest import Cli
from tests.client.clocked_client import clocked
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.tenants import key_of, tenant_lines, write_document

__all__ = ["clocked"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


async def add_letters(client, count, reason="Timeout", payload=b"mail", **options):
    """Send messages to `mails`, and move them to its dead-letter mailbox `failed`."""
    await client.mailbox_create("failed", exist_ok=True)
    await client.mailbox_create("mails", dead_letter="failed", max_deliver=1, exist_ok=True)
    expected = (await client.mailbox_info("failed")).messages + count
    await asyncio.gather(*(client.send("mails", payload, **options) for _ in range(count)))
    while count:
        messages = await client.fetch("mails", group_name="default", deliver="earliest")
        ids = [each.msg_id for each in messages]
        await client.ack("mails", "default", ids, outcome="dead", reason=reason)
        count -= len(ids)
    await until_letters(client, expected)


async def until_letters(client, count):
    async def has_all():
        return (await client.mailbox_info("failed")).messages == count

    await until(f"{count} dead letters", has_all, 60)


async def check_redrive_while_the_worker_fails(cli, client):
    async def deliver(mail: bytes):
        raise ConnectionError("the provider is still down")

    # The urgent letters fail again while the others wait, and then overtake them.
    await add_letters(client, 110, priority="urgent")
    await add_letters(client, 10)
    async with client.work("mails", deliver, concurrency=20):
        done = await asyncio.to_thread(cli.ok, "dlq", "redrive", "failed", "--all")
        await until_letters(client, 120)
    assert (done.out, done.err) == ("120\n", "")
    assert (await client.mailbox_info("mails")).last_msg_id == 240


async def test_redrive_ends_while_the_worker_fails(clocked):
    async with mq9.connect(clocked.url) as client:
        await check_redrive_while_the_worker_fails(Cli(clocked.url), client)


@pytest.mark.real_cluster
async def test_redrive_ends_on_a_cluster(tmp_path):
    async with (
        Cluster(tmp_path, metas=1) as cluster,
        mq9.connect(cluster.brokers["b0"].url) as client,
    ):
        await check_redrive_while_the_worker_fails(Cli(cluster.brokers["b1"].url), client)


async def test_redrive_names_the_letters_of_another_redrive(clocked):
    async with mq9.connect(clocked.url) as client:
        await add_letters(client, 3)
        await client.fetch("failed", group_name=GROUP, deliver="earliest", num_msgs=2, fence=True)
        done = Cli(clocked.url).ok("dlq", "redrive", "failed", "--all")
    assert done.out == "1\n"
    assert "skipped 2 dead letters: another redrive has taken it" in done.err


@pytest.mark.parametrize(("count", "size"), [(1000, 20), (50, 100_000)])
async def test_list_finds_a_letter_behind_a_full_page(clocked, count, size):
    cli = Cli(clocked.url)
    async with mq9.connect(clocked.url) as client:
        await add_letters(client, count, payload=b"x" * size)
        await add_letters(client, 1, "CardDeclined")
    [line] = cli.ok("dlq", "ls", "failed", "--error", "CardDeclined").lines
    assert line.startswith(f"{count + 1}\t")
    cut, whole = (cli.ok("dlq", "ls", "failed", "-n", str(each)) for each in (count, count + 1))
    assert (len(cut.lines), len(whole.lines), whole.err) == (count, count + 1, "")
    assert f"stopped after the oldest {count}" in cut.err


async def test_show_finds_a_letter_before_many_urgent_ones(clocked):
    async with mq9.connect(clocked.url) as client:
        await add_letters(client, 1, payload=b"the first")
        await add_letters(client, 101, priority="urgent")
    assert "the first" in Cli(clocked.url).ok("dlq", "show", "failed", "1").out


@pytest.fixture
async def tenant(tmp_path):
    """A command line and a client that can act on all of their mailboxes, `a` and `b`."""
    access = write_document(tmp_path / "access", tenant_lines("acme"))
    with MemoryServer(access_file=str(access)) as server:
        cli = Cli(server.url)
        cli.env["MQ9_TOKEN"] = key_of("acme")
        async with mq9.connect(server.url, token=key_of("acme")) as client:
            for name in "ab":
                await client.mailbox_create(name)
            yield cli, client


async def test_cancel_spares_tasks_that_arrive_during_another_mailbox(tenant):
    cli, client = tenant
    old = [await client.submit(name, "old") for name in "aabb"]

    async def has_begun():
        return "canceled" in [(await each.status()).state for each in old]

    command = asyncio.create_task(
        asyncio.to_thread(cli.ok, "task", "cancel", "--state", "open", "--rate", "4")
    )
    await until("the first cancellation", has_begun, 60)
    new = [await client.submit(name, "new") for name in "ab"]
    assert (await command).out == "4 of 4 tasks canceled\n"
    assert [(await each.status()).state for each in new] == ["submitted"] * 2


async def test_answer_all_leaves_the_questions_that_its_answers_cause(tenant):
    cli, client = tenant

    async def ask(next_mailbox: str, task: mq9.RunningTask) -> None:
        await task.approve("Pay?")
        await task.step("pass on", submit_last, next_mailbox)

    async def submit_last(mailbox: str) -> None:
        await client.submit(mailbox, mailbox)

    for name, other in ("ab", "ba"):
        await client.submit_many(name, [other] * 15)
        await client.work(name, ask, until_empty=True)
    async with client.work("a", ask), client.work("b", ask):
        done = await asyncio.to_thread(cli.ok, "task", "answer-all", "pay", "yes")
    assert len(done.lines) == 30


@pytest.mark.parametrize(("later_key", "is_answered"), [("first", True), ("second", False)])
async def test_answer_all_keeps_a_question_while_other_branches_run(tenant, later_key, is_answered):
    _, client = tenant
    task = await client.submit("a", "order")

    async def run_and_ask(key):
        config = {"fence": True, "max_wait_ms": 5000}
        fetch = {"group_name": "g", "deliver": "earliest", "config": config}
        [run] = (await client.command("MSG.FETCH", "a", fields=fetch))["messages"]
        question = {"state": "input-required", "event": "Pay?", "question_key": key}
        update = {"fence": run["fence"], "wait": {"until_ms": 1}, **question}
        await client.command("TASK.UPDATE", "a", run["task"], fields=update)

    await run_and_ask("first")
    [listed] = [each async for each in task.events(follow=False) if each.value == "Pay?"]
    await run_and_ask(later_key)
    assert await _has_asked(task, listed.generation, "pay")
    assert await task.answer(True) == is_answered
