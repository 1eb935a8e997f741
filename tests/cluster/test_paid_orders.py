"""On a cluster, neither a missing key nor an unrelated retry repeats or refunds a payment."""

import pytest

import mq9
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from tests.cluster.processes import Cluster
from tests.meta.cluster import until

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.real_cluster]

TIMEOUT_S = 90


class Shop:
    """The card is always declined, and the warehouse is down once."""

    def __init__(self):
        self.booked = []
        self._is_warehouse_down = True

    def _pay_by_card(self) -> None:
        self.booked.append("declined")
        raise PermissionError

    async def order(self, item: str, task: mq9.RunningTask) -> str:
        await task.on_abort("refund", self.booked.append, "refund")
        try:
            await task.step("card", self._pay_by_card)
        except PermissionError:
            await task.step("wallet", self.booked.append, "wallet")
        await task.wait_for("packed")
        if self._is_warehouse_down:
            self._is_warehouse_down = False
            raise mq9.RetryLater(0.1, "the warehouse is down")
        return item


async def test_order_is_paid_once(tmp_path):
    shop = Shop()
    async with Cluster(tmp_path, metas=1) as cluster:
        urls = [each.url for each in cluster.brokers.values()]
        async with (
            mq9.connect(urls[0], **PLANNER) as caller,
            mq9.connect(urls[1], **TRANSLATOR) as worker,
            mq9.connect(urls[2]) as without_keys,
        ):
            await caller.mailbox_create("shop")
            task = await caller.submit("shop", "lamp", seal_for="translator")

            async def is_waiting():
                return (await task.status()).waiting_code == "signal"

            async def lacks_key():
                reasons = [event.reason async for event in task.events(follow=False)]
                return any(reason.startswith("NOT_SEALED") for reason in reasons)

            async with worker.work("shop", shop.order):
                await until("the wait for the signal", is_waiting, TIMEOUT_S)
            await task.signal("packed")
            async with without_keys.work("shop", shop.order):
                await until("the release for a key", lacks_key, TIMEOUT_S)
            async with worker.work("shop", shop.order):
                assert await task.result(timeout_s=TIMEOUT_S) == "lamp"
    assert shop.booked == ["declined", "wallet"]
