"""A redrive resumes a task, and one bad item does not stop a command for several."""

from pathlib import Path

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from mq9.access.tenants import grants_of
from mq9.cli.common import exits
from mq9.testing.server import MemoryServer
from tests.cli.conftest import Cli
from tests.client.clocked_client import clocked
from tests.support.server import ServerProcess

__all__ = ["clocked"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


class Shop:
    """Charges each order, and cannot ship it during an outage."""

    def __init__(self, client: mq9.Client, name: str = "shop") -> None:
        self.client, self.name, self.letters = client, name, f"{name}.letters"
        self.charges: list[str] = []
        self.shipping_keys: set[str] = set()

    async def open(self) -> Shop:
        await self.client.mailbox_create(self.name, max_deliver=1, dead_letter=self.letters)
        return self

    async def work(self, *, is_down: bool = False) -> None:
        async def ship() -> None:
            self.shipping_keys.add(mq9.current_task().step_key)
            if is_down:
                raise ConnectionError

        async def order(item: str, task: mq9.RunningTask) -> str:
            await task.step("charge", self.charges.append, item)
            await task.step("ship", ship)
            return item

        await self.client.work(self.name, order, until_empty=True)


async def check_redrive(cli: Cli, client: mq9.Client) -> None:
    shop = await Shop(client, "resumed.shop").open()
    await client.mailbox_create(shop.letters)
    task, group = (
        await client.submit(shop.name, "tea"),
        await client.submit_many(shop.name, ["cup", "pot"]),
    )
    await shop.work(is_down=True)
    assert await client.fetch(shop.letters, deliver="from_id", from_id=3, max_wait_s=20)
    assert cli.ok("dlq", "redrive", shop.letters, "--all").out == "3\n"
    assert (await group.status()).states == {"submitted": 2}
    await shop.work()
    assert [await task.result(), *await group.results()] == ["tea", "cup", "pot"]
    assert len([each async for each in group.as_completed()]) == 2
    assert (len(shop.charges), len(shop.shipping_keys), await client.query(shop.letters)) == (
        3,
        3,
        [],
    )


async def test_redrive_resumes_tasks(cli: Cli, shared_server: ServerProcess) -> None:
    async with mq9.connect(shared_server.url) as client:
        await check_redrive(cli, client)


@pytest.mark.parametrize("words", ["shop --agent", "shop", "shop.dead --agent"])
async def test_redrive_takes_the_name_of_an_agent(clocked: MemoryServer, words: str) -> None:
    async with mq9.connect(clocked.url) as client, client.agent("shop", max_deliver=1):
        shop, task = Shop(client), await client.submit("shop", "tea")
        await shop.work(is_down=True)
        assert await client.fetch("shop.dead", deliver="earliest", max_wait_s=20)
        assert (
            Cli(clocked.url).ok("dlq", "redrive", *words.split(), "--all", "--allow-new").out
            == "1\n"
        )
        await shop.work()
        assert (await task.result(), shop.charges) == ("tea", ["tea"])


@pytest.mark.parametrize("line", ["tenant acme", "tenant acme prefix=always"])
async def test_redrive_resumes_tasks_in_a_tenant(tmp_path: Path, line: str) -> None:
    (key, user), access = new_api_key("ada"), tmp_path / "access"
    access.write_text(
        "\n".join([user.replace("ada", "ada groups=tenant:acme", 1), line, *grants_of("acme")])
    )
    with MemoryServer(access_file=str(access)) as server:
        cli = Cli(server.url)
        cli.env["MQ9_TOKEN"] = key
        async with mq9.connect(server.url, token=key) as client:
            await check_redrive(cli, client)


async def test_redrive_resumes_a_subtask_and_a_scheduled_task(clocked: MemoryServer) -> None:
    async def buy(item: str, task: mq9.RunningTask) -> object:
        return await task.call("shop", item, name="order")

    async with mq9.connect(clocked.url) as client:
        shop = await Shop(client).open()
        await client.mailbox_create("buyer")
        await client.schedule("shop", 3600, "milk", task=True)
        clocked.advance(3601)
        parent = await client.submit("buyer", "tea")
        await client.work("buyer", buy, until_empty=True)
        await shop.work(is_down=True)
        await client.work("buyer", buy, until_empty=True)
        assert Cli(clocked.url).ok("dlq", "redrive", shop.letters, "--all").out == "2\n"
        await shop.work()
        await parent.retry()
        await client.work("buyer", buy, until_empty=True)
        assert (await parent.result(), shop.charges) == ("tea", ["milk", "tea"])
        assert [each.state for each in (await client.task_list("shop")).tasks] == ["completed"] * 2


async def test_letter_stays_if_its_task_cannot_be_resumed(clocked: MemoryServer) -> None:
    cli = Cli(clocked.url)
    async with mq9.connect(clocked.url) as client:
        shop = await Shop(client).open()
        for items in (["tea"], ["cup", "pot"]):
            # the letter of the first one stays
            await client.command("MAILBOX.PURGE", "shop", fields={"what": "tasks"})
            for item in items:
                await client.submit("shop", item)
            await shop.work(is_down=True)
        done = cli("dlq", "redrive", shop.letters, "99", "1", "2")
        assert (done.code, done.out) == (exits.NOT_FOUND, "1\n")
        assert all(text in done.err for text in ("error: 1: ", "--allow-new", "error: 99: "))
        assert cli.ok("dlq", "redrive", shop.letters, "--all", "--allow-new").out == "2\n"
        await shop.work()
        assert shop.charges == ["tea", "cup", "pot", "tea"]


async def test_one_bad_item_does_not_stop_the_others(clocked: MemoryServer) -> None:
    def check(*words: str, bad: list[object], good: object, verb: str) -> None:
        done = Cli(clocked.url)(*words, *map(str, [*bad, good]), "--json")
        (reply,) = done.json_lines
        assert done.code
        assert (reply[verb], [each["id"] for each in reply["failed"]]) == ([good], bad)

    async with mq9.connect(clocked.url) as client:
        await client.mailbox_create("shop")
        task = await client.submit("shop", "tea")
        check("task", "cancel", bad=["no id", "shop/gone"], good=task.id, verb="canceled")
        check("task", "retry", bad=["no id", "shop/gone"], good=task.id, verb="retried")
        assert (await task.status()).state == "submitted"
        check("delete", "shop", bad=[99], good=1, verb="deleted")
        check("mailbox", "rm", bad=["gone"], good="shop", verb="removed")
        with pytest.raises(mq9.NotFound):
            await client.mailbox_info("shop")


@pytest.mark.parametrize("is_group", [False, True])
async def test_answer_passes_a_question_that_refuses_it(
    clocked: MemoryServer, is_group: bool
) -> None:
    async def ask(choices: list[str], task: mq9.RunningTask) -> object:
        return await task.ask("Colour?", choices=choices)

    async with mq9.connect(clocked.url) as client:
        await client.mailbox_create("shop")
        group = await client.submit_many("shop", [["blue"], ["red"], ["blue"]])
        await client.work("shop", ask, until_empty=True)
        words = ("group", "answer", group.id) if is_group else ("answer-all", "--mailbox", "shop")
        done = Cli(clocked.url)("task", *words, "colour", "red")
        assert (done.code, done.err.count("error: ")) == (exits.FAILED, 2)
        assert (await group.status()).states == {"input-required": 2, "submitted": 1}
