"""The data of a configured broker: users, a content policy, options, dead letters, schedules and open questions.

`fill` writes it, and `check` asserts its effects. Stored data replays `_refund` and must satisfy
`check`, so neither may ask for more. Nothing here expires, because a fixture can have any age.
"""

from functools import partial
from typing import Any, Final

import pytest

import mq9
from tests.meta.cluster import until
from tests.support.tenants import key_of, tenant_lines, user_line

TIMEOUT_S: Final = 60
OPERATOR: Final = "the token of the operator"
CARD: Final = "4111 1111 1111 1111"
IBAN: Final = "DE89 3704 0044 0532 0130 00"
STAFF_ID: Final = "EMP-123456"


def _member(user: str, group: str) -> str:
    return user_line(user, group).replace("groups=tenant:", "groups=")


DOCUMENT: Final = "\n".join(
    (
        "# The owner creates all mailboxes.",
        _member("owner", "staff"),
        _member("clerk", "clerks"),
        _member("anna", "finance"),
        "owner          may    send, receive, manage  >",
        "owner          may    manage   $agents.>",
        "group:finance  may    send     >",
        "group:clerks   may    send     >",
        "clerk          never  send     vault  # a comment after a grant",
        "clerk          never  send     notes  max-bytes=1KiB",
        "clerk          may    manage   drafts.>",
        "limit  clerk   mailboxes=1",
        *tenant_lines("shop"),
        "check  >          card=reject iban=quarantine  into=review",
        "check  billing.>  iban=tag",
        "check  hr.>       staff-id=reject  unless=group:finance",
        "check  test.>",
        "pattern  staff-id  EMP-[0-9]{6}",
        "",
    )
)
# The options of the mailbox `options`, by their names in `MailboxInfo`.
OPTIONS: Final[dict[str, Any]] = {
    "desc": "Has each option",
    "max_deliver": 2,
    "dead_letter": "options.dead",
    "ack_wait_s": 90,
    "retry_delay_s": (0, 5),
    "attempt_timeout_s": 600,
    "key_limit": 1,
    "hold_key": True,
    "rate_limit": 1000,
    "overtake_limit": 3,
    "task_keep_s": 3600,
    "retention": "forever",
    "group_keep_s": 86_400,
}
QUESTIONS: Final = ("amount", "approval")


def _connect(url: str, user: str) -> Any:
    return mq9.connect(url, token=key_of(user), timeout_s=TIMEOUT_S)


async def _refund(release: str, kind: str, task: mq9.RunningTask) -> list[Any]:
    async def look_up() -> str:
        return release

    found_by = await task.step("look up", look_up)
    if kind == "approval":
        return [found_by, await task.approve("Refund?", approvers=["group:finance"])]
    return [found_by, await task.ask("How much?", type=int)]


async def _is_asking(task: mq9.Task) -> bool:
    attempts = await task.attempts()
    return (await task.status()).waiting_code == "answer" and bool(attempts[-1].ended_ms)


async def _has_messages(client: mq9.Client, address: str, count: int) -> bool:
    try:
        return (await client.mailbox_info(address)).messages >= count
    except mq9.NotFound:  # the first dead letter creates its mailbox
        return False


async def _fail_delivery(client: mq9.Client, address: str, group: str) -> None:
    (message,) = await client.fetch(
        address, group_name=group, deliver="earliest", num_msgs=1, max_wait_s=TIMEOUT_S
    )
    await client.ack(address, group, [message.msg_id], outcome="retry")


async def _texts(client: mq9.Client, address: str) -> list[str]:
    return [message.text for message in await client.query(address)]


# --- Writing ----------------------------------------------------------------------------------------------------------


async def fill(url: str) -> dict[str, str]:
    """Returns the ids of the open tasks, and the address of their agent."""
    async with mq9.connect(url, token=OPERATOR, timeout_s=TIMEOUT_S) as operator:
        await operator.access_set(DOCUMENT, await operator.access_get())
    async with _connect(url, "owner") as owner:
        for name in ("notes", "vault", "review", "billing.in", "hr.in", "test.in"):
            await owner.mailbox_create(name)
        await owner.mailbox_create("options", **OPTIONS)
        await owner.mailbox_create("paused")
        await owner.send("paused", "waits")
        await owner.mailbox_pause("paused", reason="migration")
        await _fill_dead_letters(owner)
        await _fill_schedules(owner)
        notes = await _fill_agent(owner)
    async with _connect(url, "clerk") as clerk:
        await clerk.mailbox_create("drafts.first")
        await clerk.send("notes", f"old {IBAN}")
        await clerk.send("billing.in", f"old {IBAN}")
    async with _connect(url, "shop") as shop:
        await shop.mailbox_create("notes")
        await shop.send("notes", "of the tenant")
    return notes


async def _fill_dead_letters(owner: mq9.Client) -> None:
    """One message is a dead letter, and the next one has one delivery left."""
    await owner.mailbox_create("jobs", max_deliver=2, dead_letter="jobs.dead", retry_delay_s=[0])
    for text, failures in (("dead", 2), ("failed once", 1)):
        await owner.send("jobs", text)
        for _ in range(failures):
            await _fail_delivery(owner, "jobs", "workers")
    await until("a dead letter", partial(_has_messages, owner, "jobs.dead", 1), TIMEOUT_S)


async def _fill_schedules(owner: mq9.Client) -> None:
    await owner.mailbox_create("ticks")
    await owner.schedule("ticks", 1, "tick", name="often", task=True, overlap="skip")
    await until("a run", partial(_has_messages, owner, "ticks", 1), TIMEOUT_S)
    await owner.mailbox_create("reports")
    await owner.schedule(
        "reports", "0 8 * * 1", "report", name="weekly", timezone="Europe/Berlin", missed="skip"
    )
    await owner.schedule_pause("reports", name="weekly")


async def _fill_agent(owner: mq9.Client) -> dict[str, str]:
    """Two tasks wait for answers. A second group has acknowledged only the first one's message."""
    async with owner.agent("desk") as desk, desk.work(partial(_refund, "old")):
        address = (await desk.find_mailbox()).mail_address
        notes = {"desk": address}
        for kind in QUESTIONS:
            task = await owner.submit("desk", kind, msg_id=f"order {kind}")
            await until(f"the question for the {kind}", partial(_is_asking, task), TIMEOUT_S)
            notes[kind] = task.id
    first, _ = await owner.fetch(address, group_name="audit", deliver="earliest")
    await owner.ack(address, "audit", [first.msg_id])
    return notes


# --- Reading ----------------------------------------------------------------------------------------------------------


async def check(url: str, notes: dict[str, str]) -> None:
    """Assert the effect of everything that `fill` has stored. This changes the data."""
    async with mq9.connect(url, token=OPERATOR, timeout_s=TIMEOUT_S) as operator:
        assert await operator.access_get() == DOCUMENT
    async with (
        _connect(url, "owner") as owner,
        _connect(url, "clerk") as clerk,
        _connect(url, "anna") as anna,
        _connect(url, "shop") as shop,
    ):
        await _check_grants(clerk)
        assert await _texts(shop, "notes") == ["of the tenant"]
        await _check_policy(owner, clerk, anna)
        await _check_options(owner)
        await _check_dead_letters(owner)
        await _check_schedules(owner)
        await _check_agent(owner, anna, notes)


async def _check_grants(clerk: mq9.Client) -> None:
    with pytest.raises(mq9.Forbidden):
        await clerk.send("vault", "a note")
    with pytest.raises(mq9.Forbidden):
        await clerk.send("notes", "x" * 2048)
    with pytest.raises(mq9.Forbidden):
        await clerk.query("notes")
    assert (await clerk.mailbox_info("drafts.first")).messages == 0


async def _check_policy(owner: mq9.Client, clerk: mq9.Client, anna: mq9.Client) -> None:
    """A specific line adds to the general one, and a line without kinds exempts its address."""
    for address, text in (
        ("notes", CARD),
        ("billing.in", CARD),
        ("hr.in", CARD),
        ("hr.in", STAFF_ID),
    ):
        with pytest.raises(mq9.RequestError, match="content policy"):
            await clerk.send(address, text)
    await anna.send("hr.in", STAFF_ID)
    await clerk.send("test.in", CARD)

    for address in ("notes", "billing.in"):
        await clerk.send(address, f"new {IBAN}")
    both = [f"old {IBAN}", f"new {IBAN}"]
    await until("the quarantine", partial(_has_messages, owner, "review", 2), TIMEOUT_S)
    assert (await _texts(owner, "review"), await _texts(owner, "notes")) == (both, [])
    tagged = await owner.query("billing.in", tags=["policy:iban"])
    assert [message.text for message in tagged] == both


async def _check_options(owner: mq9.Client) -> None:
    info = await owner.mailbox_info("options")
    assert {name: getattr(info, name) for name in OPTIONS} == OPTIONS
    for text in ("first", "second"):
        await owner.send("options", text, fair_key="one key")
    assert len(await owner.fetch("options", group_name="workers", deliver="earliest")) == 1

    fetch = partial(owner.fetch, "paused", group_name="workers", deliver="earliest")
    assert (await owner.mailbox_info("paused")).delivery_pause.reason == "migration"
    assert await fetch(max_wait_s=0) == []
    await owner.mailbox_resume("paused")
    assert [message.text for message in await fetch(max_wait_s=TIMEOUT_S)] == ["waits"]


async def _check_dead_letters(owner: mq9.Client) -> None:
    await _fail_delivery(owner, "jobs", "workers")
    await until("a dead letter", partial(_has_messages, owner, "jobs.dead", 2), TIMEOUT_S)
    old, new = await owner.query("jobs.dead")
    assert (old.text, new.text) == ("dead", "failed once")
    assert old.headers.keys() == new.headers.keys() - {"mq9-dead-letter-group"}


async def _check_schedules(owner: mq9.Client) -> None:
    (weekly,) = await owner.schedule_list("reports")
    assert (weekly.cron, weekly.timezone, weekly.missed) == ("0 8 * * 1", "Europe/Berlin", "skip")
    assert weekly.paused

    # The stored task of the first run holds back all later ones.
    (stored,) = (await owner.task_list("ticks")).tasks
    await owner.task(stored.id).cancel()

    async def has_run_again() -> bool:
        return (await owner.task_count("ticks")).total == 2

    await until("the next run", has_run_again, TIMEOUT_S)


async def _check_agent(owner: mq9.Client, anna: mq9.Client, notes: dict[str, str]) -> None:
    unread = await owner.fetch(notes["desk"], group_name="audit", max_wait_s=TIMEOUT_S)
    assert [message.text for message in unread] == ["approval"]
    async with owner.agent("desk") as desk, desk.work(partial(_refund, "new")):
        amount, approval = [
            await owner.submit("desk", kind, msg_id=f"order {kind}") for kind in QUESTIONS
        ]
        assert [amount.id, approval.id] == [notes[kind] for kind in QUESTIONS]
        with pytest.raises(mq9.Forbidden):
            await approval.answer(True)
        assert await anna.task(approval.id).answer(True)
        assert await amount.answer(17)
        assert await approval.result(timeout_s=TIMEOUT_S) == ["old", True]
        assert await amount.result(timeout_s=TIMEOUT_S) == ["old", 17]
