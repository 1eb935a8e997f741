"""Which errors a retry takes back, and the notices for functions outside the contract of replay."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import mq9
from mq9.testing import simulate, simulate_crashes

pytestmark = pytest.mark.anyio


class Shop:
    """Each service in `outages` fails that often. `used` lists the successful calls."""

    def __init__(self, **outages):
        self.outages, self.used = outages, []

    async def use(self, service):
        if self.outages.get(service):
            self.outages[service] -= 1
            raise ConnectionError(service)
        self.used.append(service)

    async def step(self, task, service, **options):
        await task.step(service, self.use, service, **options)

    async def check_stock(self, task, ending):
        try:
            return await (self.step(task, "stock") if ending == "step" else self.use("stock"))
        except ConnectionError as failure:
            if ending == "plain":
                raise
            if ending == "cause":
                raise mq9.RetryLater(1) from failure
            if ending != "bare":
                raise mq9.RetryLater(1) from None
        raise mq9.RetryLater(1)


ENDINGS = ("plain", "cause", "context", "step")


@pytest.mark.parametrize("ending", [*ENDINGS, "bare"])
@pytest.mark.parametrize("place", ["function", "earlier run", "branch", "item", "subtask"])
async def test_card_is_not_charged_after_the_wallet(place, ending):
    shop = Shop(card=1, stock=1)

    async def function(_, task):
        async def pay(_=None):
            try:
                await shop.step(task, "card")
            except ConnectionError:
                by_agent = place == "subtask"
                await (task.call("bank", "wallet") if by_agent else shop.step(task, "wallet"))

        if place == "item":
            await task.map("orders", pay, [1])
        else:
            await (asyncio.gather(pay()) if place == "branch" else pay())
        if place == "earlier run":
            await task.sleep("night", 3600)
        await shop.check_stock(task, ending)

    await simulate(function, attempts=2, subtasks={"bank": shop.use})
    assert shop.used == ["wallet", "stock"]


@pytest.mark.parametrize("ending", ENDINGS)
async def test_later_error_in_the_handler_does_not_name_the_card(ending):
    shop = Shop(card=1, stock=1)

    async def function(_, task):
        try:
            await shop.step(task, "card")
        except ConnectionError:
            await shop.step(task, "wallet")
            await shop.check_stock(task, ending)

    await simulate(function, attempts=2)
    assert shop.used == ["wallet", "stock"]


@pytest.mark.parametrize("ending", ["plain", "bare"])
async def test_fallback_counts_before_its_branch_has_the_result(ending):
    shop, has_paid = Shop(card=1, stock=1), asyncio.Event()

    async def by_wallet():
        await shop.use("wallet")
        has_paid.set()

    async def function(_, task):
        async def pay():
            try:
                await shop.step(task, "card")
            except ConnectionError:
                await task.step("wallet", by_wallet)

        payment = asyncio.create_task(pay())
        await has_paid.wait()
        await shop.check_stock(task, ending)
        await payment

    await simulate(function, attempts=2)
    assert shop.used == ["wallet", "stock"]


async def test_fallback_in_a_thread_keeps_the_error():
    shop, runs = Shop(card=1), []

    def function(_, task):
        try:
            task.step("card", shop.use, "card")
        except ConnectionError:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(task.step, "wallet", shop.use, "wallet").result()
        runs.append(task)
        if len(runs) == 1:
            raise mq9.RetryLater(1)

    await simulate(function)
    assert shop.used == ["wallet"]


@pytest.mark.parametrize("place", ["function", "around items", "item"])
async def test_named_error_runs_again_with_a_notice(place):
    shop = Shop(card=1)

    async def function(_, task):
        async def pay(_=None):
            try:
                if place == "around items":
                    await task.map("cards", lambda each: shop.step(task, each), ["card"])
                else:
                    await shop.step(task, "card")
            except ConnectionError:
                await shop.step(task, "mail")
                raise mq9.RetryLater(1) from None

        await (task.map("orders", pay, [1]) if place == "item" else pay())

    report = await simulate_crashes(function)
    assert shop.used[:2] == ["mail", "card"]
    (notice,) = report.notices
    assert notice.startswith("step 'mail' has followed an error or a cancellation of 'card'")


@pytest.mark.parametrize(("outages", "attempts", "count"), [(1, None, 0), (3, None, 1), (3, 1, 0)])
async def test_delay_without_progress_reports_the_kept_error(outages, attempts, count):
    shop = Shop(card=1, stock=outages)

    async def function(_, task):
        with suppress(ConnectionError, mq9.TaskFailed):
            await shop.step(task, "card", attempts=attempts)
        await shop.step(task, "mail")
        await shop.check_stock(task, "bare")

    notices = (await simulate_crashes(function)).notices
    assert ["does not repeat step 'card'" in each for each in notices] == [True] * count


async def test_delay_that_repeats_another_error_gets_no_notice():
    """A crash after the error of `stock` leads to a run without a new outcome."""
    shop = Shop(card=1, stock=1)

    async def function(_, task):
        with suppress(ConnectionError):
            await shop.step(task, "card")
        await shop.step(task, "wallet")
        await shop.check_stock(task, "step")

    report = await simulate_crashes(function)
    assert (report.outcome.state, report.notices) == ("completed", [])


async def test_delay_for_a_final_error_gets_a_notice():
    shop, delays_s = Shop(card=1), [1, 1]

    async def function(_, task):
        try:
            await shop.step(task, "card", attempts=1)
        except mq9.TaskFailed as failure:
            await shop.step(task, "mail")
            if delays_s:
                raise mq9.RetryLater(delays_s.pop()) from failure

    (notice,) = (await simulate_crashes(function)).notices
    assert "does not repeat step 'card', because its TaskFailed is final" in notice


@pytest.mark.slow
async def test_clean_up_of_a_canceled_item_gets_a_notice():
    shop = Shop(lock=1)

    async def function(_, task):
        async def upgrade(host):
            if host == "b":
                await task.sleep("queue", 60)
                return await shop.step(task, "lock")
            try:
                return await task.sleep("drain", 3600)
            finally:
                await shop.step(task, "unlock")

        await task.map("hosts", upgrade, ["a", "b"])

    (notice,) = (await simulate_crashes(function, attempts=2)).notices
    assert "'unlock' has followed an error or a cancellation of 'drain'" in notice


@pytest.mark.slow
async def test_step_after_a_timeout_gets_no_notice():
    shop = Shop(mail=1)

    async def function(_, task):
        try:
            async with task.timeout("limit", 60):
                await task.sleep("long", 3600)
        except TimeoutError:
            await shop.step(task, "mail")

    report = await simulate_crashes(function, attempts=2)
    assert (report.outcome.state, report.notices) == ("completed", [])


@pytest.mark.parametrize(
    ("form", "amounts", "count"),
    [("loop", [5, 70], 1), ("gather", [5, 70], 1), ("loop", [5, 5], 0), ("map", [5, 70], 0)],
)
async def test_key_with_other_arguments_gets_a_notice(form, amounts, count):
    async def function(_, task):
        async def charge(euros):
            return await task.step(mq9.StepOptions("charge", key="ann"), Shop().use, euros)

        if form == "loop":
            return [await charge(each) for each in amounts]
        if form == "map":
            return await task.map("orders", charge, amounts)
        return await asyncio.gather(*map(charge, amounts))

    report = await simulate_crashes(function)
    assert (len(report.notices), report.differences) == (count, [])
    assert str(report).count("notice: step 'charge' reuses a `key`") == count


@pytest.mark.parametrize("value", ["now", "uuid", "random"])
async def test_recorded_value_is_no_fallback(value):
    shop = Shop(card=2)

    async def function(_, task):
        with suppress(ConnectionError):
            return await shop.step(task, "card")
        await getattr(task, value)()
        raise mq9.RetryLater(1)

    assert (await simulate(function)).state == "completed"
    assert shop.used == ["card"]


@pytest.mark.parametrize("place", ["function", "branch", "item"])
async def test_fallback_after_a_recorded_value_keeps_the_error(place):
    shop = Shop(card=1, stock=1)

    async def function(_, task):
        async def pay(_=None):
            with suppress(ConnectionError):
                return await shop.step(task, "card")
            await task.uuid()
            return await shop.step(task, "wallet")

        if place == "item":
            await task.map("orders", pay, [1])
        else:
            await (asyncio.gather(pay()) if place == "branch" else pay())
        await shop.check_stock(task, "bare")

    await simulate(function)
    assert shop.used == ["wallet", "stock"]
