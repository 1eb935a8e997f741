"""After an outage, an operator finds one order in the console, and retries all with its error while their leader is killed.

The screenshots are in the temporary directory of the test, which `-o tmp_path_retention_policy=all` keeps.
"""

import asyncio
from collections import Counter
from pathlib import Path

import pytest

import mq9
from tests.cluster.processes import Cluster
from tests.support.browser import Browser
from tests.support.console import chromium, click, confirm, fill_in, text_has  # noqa: F401  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow]
TOGETHER = 500
BULK_S = 2  # with its rate limit, the operation takes at least so long


class Shop:
    """Of twenty orders, one needs the carrier. One order has another error."""

    def __init__(self) -> None:
        self.is_down = True
        self.charges: Counter[int] = Counter()
        self.shipped: set[int] = set()

    async def charge(self, number: int) -> None:
        self.charges[number] += 1

    async def ship(self, number: int) -> None:
        if self.is_down:
            raise ConnectionError(f"the carrier has refused order {number}: HTTP 503")
        self.shipped.add(number)

    async def order(self, order: dict[str, int], task: mq9.RunningTask) -> None:
        number = order["number"]
        if number == 1:
            raise ValueError("the address is missing")
        if number % 20 == 7:
            await task.step("charge", self.charge, number)
            await task.step("ship", self.ship, number)


async def _ended(client: mq9.Client, number: int) -> None:
    task = await client.submit("shop", {"number": number}, msg_id=f"order-{number}", tags=["web"])
    await asyncio.gather(task.result(), return_exceptions=True)


def _find_and_begin(tab: Browser, url: str, tasks: int, directory: Path) -> None:
    tab.call(
        "Emulation.setDeviceMetricsOverride",
        width=1280,
        height=900,
        deviceScaleFactor=1,
        mobile=False,
    )
    tab.open(f"{url}/console/#/tasks/shop")
    tab.wait_for(text_has(f"{tasks:,} tasks"))
    tab.screenshot(directory / "all.png")
    tab.run(
        "document.querySelector('[name=id]').value = 'order-107'; document.querySelector('.filters form').requestSubmit()"
    )
    tab.wait_for(f"document.querySelectorAll('.selectable').length === 1 && {text_has('1 task')}")
    tab.screenshot(directory / "found.png")
    tab.run(click("order-107"))
    tab.wait_for(" && ".join(map(text_has, ("refused order 107", "mq9 frames", "in ship"))))
    assert not tab.run(text_has("mq9/client"))
    tab.run("document.querySelector('.attempt').scrollIntoView(false)")
    tab.screenshot(directory / "why.png")
    tab.run("location.hash = '#/tasks/shop/failed'")
    tab.wait_for(click("Retry these"))
    tab.wait_for(
        f"document.querySelector('dialog[open] h2').innerText === 'Retry {tasks // 20:,} tasks'"
    )
    tab.run(f"{fill_in('rate', str(tasks / 20 / BULK_S))}; {confirm()}")
    tab.wait_for("document.querySelector('progress').value > 0")


@pytest.mark.parametrize(
    "tasks", [400, pytest.param(100_000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])]
)
async def test_operator_retries_one_error_across_a_kill(
    chromium: Browser,  # noqa: F811
    tmp_path: Path,
    tasks: int,
) -> None:
    shop, affected = Shop(), range(7, tasks, 20)
    async with Cluster(tmp_path, metas=1, monitor_port=0) as cluster:
        leader = await cluster.owner("shop")
        other = next(broker for name, broker in cluster.brokers.items() if name != leader)
        async with mq9.connect(other.url, timeout_s=60) as client:
            await client.mailbox_create("shop", max_deliver=1, dead_letter="shop.dead")
            async with client.work("shop", shop.order, concurrency=100):
                for start in range(0, tasks, TOGETHER):
                    await asyncio.gather(
                        *(
                            _ended(client, number)
                            for number in range(start, min(start + TOGETHER, tasks))
                        )
                    )
                shop.is_down = False
                await client.mailbox_update("shop", max_deliver=5, ack_wait_s=2)
                await asyncio.to_thread(
                    _find_and_begin, chromium, other.monitor_url, tasks, tmp_path
                )
                cluster.kill(leader)
                await asyncio.to_thread(chromium.screenshot, tmp_path / "progress.png")
                for done in range(0, len(affected), TOGETHER):  # each wait has its own time limit
                    is_further = f"document.querySelector('progress').value > {done + TOGETHER}"
                    await asyncio.to_thread(
                        chromium.wait_for, f"{is_further} || !document.querySelector('dialog').open"
                    )
                for number in affected:
                    await (await client.find_task("shop", f"order-{number}")).result(timeout_s=120)
            with pytest.raises(mq9.RequestError, match="msg_id is None"):
                await client.task_bulk("shop", "delete", state="failed", msg_id=None)
            assert (await client.task_count("shop")).states == {"completed": tasks - 1, "failed": 1}
        assert (shop.charges, shop.shipped) == (Counter(affected), set(affected))
        chromium.open("about:blank")
