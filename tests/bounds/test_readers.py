"""One property: each way to read, list, count or export gives the same answer as a plain list.

The data is random, and crosses every bound that `make bounds` shrinks. A reader may stop early only
if it says so. Each function checks one way, and leaves the data of the model unchanged.
"""

import asyncio
import base64
import json
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from itertools import product
from typing import Any, Final

import pytest

import mq9
from mq9.integrations.tools import AgentTools
from tests.bounds.model import (
    FILTERS,
    JOBS,
    LETTERS,
    LISTED,
    MAIL,
    ORDERS,
    RARE,
    WAIT_S,
    Item,
    by_priority,
    new_items,
    short_id,
    tagged,
    texts,
)
from tests.bounds.sites import Site, deployment, entrance, new_name, site

__all__ = ["deployment", "entrance", "site"]

pytestmark = pytest.mark.anyio

PAGE: Final = 7
TASK_FILTERS: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"state": "failed"},
    {"state": "submitted", "tags": ["red"]},
    {"tags": ["red", "green"]},
    {"error": "declined"},
)


def payloads(messages: Iterable[dict[str, Any]]) -> list[str]:
    return [message["payload"] for message in messages]


def tag_flags(tags: Iterable[str]) -> list[str]:
    return [f"--tag={tag}" for tag in tags]


async def pages(
    client: mq9.Client, command: str, field: str, cursor: str = "after", **fields: object
) -> list[Any]:
    """Join a field of all pages of a command, following only its `next`."""
    found = []
    while True:
        reply = await client.command(*command.split(), fields=fields)
        found += reply.get(field, [])
        if not reply.get("next"):
            return found
        fields[cursor] = reply["next"]


async def until_last(messages: AsyncIterator[mq9.Message], expected: list[Item]) -> list[str]:
    """Read an endless iterator up to the last expected message."""
    found: list[str] = []
    async with asyncio.timeout(WAIT_S):
        while expected and found[-1:] != [expected[-1].text]:
            found.append((await anext(messages)).text)
    return found


# --- Messages -------------------------------------------------------------------------------------


async def test_query_pages(site: Site) -> None:
    for client, tags in product((site.client, site.console), FILTERS):
        found = await pages(
            client,
            f"MSG.QUERY {MAIL}",
            "messages",
            "from_id",
            tags=tags,
            limit=PAGE,
            encoding="text",
        )
        assert payloads(found) == texts(tagged(site.model.messages, tags))


async def test_client_query(site: Site) -> None:
    for tags in FILTERS:
        expected = texts(tagged(site.model.messages, tags))
        first = await site.client.query(MAIL, tags=tags, limit=20)
        assert [each.text for each in first] == expected[:20]
        assert [each.text async for each in site.client.query_all(MAIL, tags=tags)] == expected


async def test_start_at_a_shared_timestamp(site: Site) -> None:
    times_ms = [each.create_time_ms async for each in site.client.query_all(MAIL)]
    for time_ms, _ in Counter(times_ms).most_common(3):
        expected = site.model.messages[times_ms.index(time_ms) :]
        found = [each.text async for each in site.client.query_all(MAIL, since=time_ms)]
        assert found == texts(expected)
        watch = site.client.watch(MAIL, deliver="from_time", from_time=time_ms)
        assert await until_last(watch, expected) == texts(expected)


async def test_client_watch(site: Site) -> None:
    for tags in FILTERS:
        expected = tagged(site.model.messages, tags)
        assert await until_last(site.client.watch(MAIL, tags=tags), expected) == texts(expected)


async def test_fetch_without_group(site: Site) -> None:
    """One FETCH may return fewer messages than it could, but not none, and it skips none."""
    for tags in FILTERS:
        expected = texts(by_priority(tagged(site.model.messages, tags)))
        found = await site.client.fetch(MAIL, deliver="earliest", tags=tags, max_wait_s=0)
        assert [each.text for each in found] == expected[: max(len(found), 1)]


async def drain(site: Site, group: str, tags: Iterable[str]) -> list[str]:
    """Fetch and acknowledge until a reply is empty."""
    found = []
    while messages := await site.client.fetch(
        MAIL, group_name=group, deliver="earliest", tags=tags, num_msgs=PAGE, max_wait_s=0
    ):
        found += [each.text for each in messages]
        await site.client.ack(MAIL, group, [each.msg_id for each in messages])
    return found


async def test_group_for_each_filter(site: Site) -> None:
    for tags in FILTERS:
        expected = by_priority(tagged(site.model.messages, tags))
        assert await drain(site, new_name(), tags) == texts(expected)


async def test_filters_share_a_group(site: Site) -> None:
    group, left = new_name(), by_priority(site.model.messages)
    for tags in reversed(FILTERS):
        expected = tagged(left, tags)
        assert await drain(site, group, tags) == texts(expected)
        left = [item for item in left if item not in expected]


async def test_client_consume(site: Site) -> None:
    for tags in FILTERS:
        expected = by_priority(tagged(site.model.messages, tags))
        async with site.client.consume(MAIL, group_name=new_name(), tags=tags) as consumer:
            assert await until_last(aiter(consumer), expected) == texts(expected)


async def test_http_fetch(site: Site) -> None:
    for tags in FILTERS:
        group, found = new_name(), []
        while messages := site.http.fetch(
            MAIL, group_name=group, deliver="earliest", tags=list(tags), num_msgs=PAGE
        ):
            found += payloads(messages)
            msg_ids = [each["msg_id"] for each in messages]
            await site.client.ack(MAIL, group, msg_ids, fence=messages[0]["fence"])
        assert found == texts(by_priority(tagged(site.model.messages, tags)))


async def test_v1_list(site: Site) -> None:
    listed = await pages(site.client, f"MAILBOX.LIST {MAIL}", "messages")
    expected = [(item.msg_id, len(item.text)) for item in site.model.messages]
    assert [(int(each["msg_id"]), each["size"]) for each in listed] == expected


async def test_delayed_pages(site: Site) -> None:
    listed = await pages(site.client, f"MSG.DELAYED {MAIL}", "messages")
    found = [base64.b64decode(payload).decode() for payload in payloads(listed)]
    assert sorted(found) == sorted(texts(site.model.delayed))


async def test_cli_query(site: Site) -> None:
    for tags, limit in (((), 1000), ((), 20), ((RARE,), 1)):
        expected = texts(tagged(site.model.messages, tags))
        done = site.cli.ok("query", MAIL, f"--limit={limit}", "--json", *tag_flags(tags))
        assert payloads(done.json_lines) == expected[:limit]
        assert bool(done.err) == (len(expected) > limit)


async def test_cli_watch(site: Site) -> None:
    expected = texts(tagged(site.model.messages, ["red"]))
    for group in ((), ("--group", new_name())):
        found = site.printed("watch", MAIL, "--tag=red", "-n", len(expected), *group)
        assert sorted(payloads(found)) == sorted(expected)


async def test_export_import_and_purge(site: Site) -> None:
    stored, delayed = texts(site.model.messages), texts(site.model.delayed)
    export = site.cli.ok("mailbox", "export", MAIL)
    assert payloads(export.json_lines)[: len(stored)] == stored
    assert sorted(payloads(export.json_lines)[len(stored) :]) == sorted(delayed)

    copy = await site.client.mailbox_create(new_name())
    site.cli.ok("mailbox", "import", copy, stdin=export.out)
    assert sorted(payloads(site.printed("mailbox", "export", copy))) == sorted(stored + delayed)

    site.cli.ok("mailbox", "purge", copy, "--yes")
    info = await site.client.mailbox_info(copy)
    assert (info.messages, info.delayed) == (0, 0)


async def test_message_counts(site: Site) -> None:
    expected = len(site.model.messages), len(site.model.delayed)
    info = await site.client.mailbox_info(MAIL)
    assert (info.messages, info.delayed) == expected
    (printed,) = site.printed("mailbox", "info", MAIL)
    assert (printed["messages"], printed["delayed"]) == expected
    largest = site.monitor_of_operator.get("/mailz?sort=messages&all=1")["mailboxes"]
    address = f"{site.tenant}.{MAIL}".lstrip(".")
    counts = [each["messages"] for each in largest if each.get("mail_address") == address]
    assert counts == [len(site.model.messages)]


async def test_lag_above_an_alarm_is_never_ok(site: Site) -> None:
    group, lag = new_name(), len(site.model.messages)
    await site.client.fetch(MAIL, group_name=group, deliver="earliest", num_msgs=1)
    assert site.cli("check", "mailbox", MAIL, "-g", group, f"--crit-lag={lag - 1}").code
    await site.client.group_remove(MAIL, group)


async def test_mcp_inbox(site: Site) -> None:
    tools = AgentTools(site.client, new_name(), "", mailbox=new_name())
    async with tools:
        items = new_items("inbox", 25)
        await site.model.send(tools.address, items)
        found, done = [], list[int]()
        while messages := json.loads(await tools.call("read_inbox", {"done": done}))["messages"]:
            found += [each["text"] for each in messages]
            done = [each["id"] for each in messages]
    assert found == texts(by_priority(items))


# --- Dead letters ---------------------------------------------------------------------------------


async def test_dead_letter_lists(site: Site) -> None:
    letters = site.model.letters
    rare = [item for item in letters if item.error == RARE]
    assert payloads(site.printed("dlq", "ls", LETTERS, "--error", RARE)) == texts(rare)
    assert payloads(site.printed("dlq", "ls", LETTERS)) == texts(letters)
    assert payloads(site.printed("dlq", "ls", "--from", ORDERS)) == texts(letters)


async def test_dead_letter_by_id(site: Site) -> None:
    for item in (site.model.letters[0], site.model.letters[-1]):
        assert payloads(site.printed("dlq", "show", LETTERS, item.msg_id)) == [item.text]


# --- Tasks ----------------------------------------------------------------------------------------


def matching(site: Site, wanted: dict[str, Any]) -> list[Item]:
    return [
        item
        for item in tagged(site.model.tasks, wanted.get("tags", ()))
        if wanted.get("state", item.state) == item.state and wanted.get("error", "") in item.error
    ]


def short_ids(ids: Iterable[str]) -> list[str]:
    """Return sorted task ids without their mailboxes."""
    return sorted(map(short_id, ids))


async def test_task_pages(site: Site) -> None:
    for wanted in TASK_FILTERS:
        expected = short_ids(item.task for item in matching(site, wanted))
        listed = await pages(site.client, f"TASK.LIST {JOBS}", "tasks", limit=PAGE, **wanted)
        assert short_ids(each["task"] for each in listed) == expected
        found = await pages(site.console, "TASK.FIND", "tasks", limit=PAGE, agent=JOBS, **wanted)
        assert short_ids(each["task"] for each in found) == expected


async def test_http_task_search(site: Site) -> None:
    for wanted in TASK_FILTERS:
        body = {"filter": wanted, "limit": PAGE}
        replies = [site.http.post(f"{JOBS}/task-search", body)]
        while after := replies[-1].get("next"):
            replies.append(site.http.post(f"{JOBS}/task-search", body | {"after": after}))
        found = short_ids(each["task"] for reply in replies for each in reply["tasks"])
        assert found == short_ids(item.task for item in matching(site, wanted))


async def test_task_counts(site: Site) -> None:
    for wanted in TASK_FILTERS:
        expected = matching(site, wanted)
        counted = await site.client.task_count(JOBS, **wanted)
        assert counted.states == Counter(item.state for item in expected)
        errors = {each.group: each.count for each in counted.errors}
        assert errors == Counter(item.error for item in expected if item.error)
        reply = site.http.post(f"{JOBS}/task-count", {"filter": wanted})
        while after := reply.get("next"):
            reply = site.http.post(f"{JOBS}/task-count", {"filter": wanted, "after": after})
        assert reply["total"] == len(expected)


async def test_cli_tasks(site: Site) -> None:
    expected = short_ids(item.task for item in matching(site, {"tags": ["red"]}))
    for where in (JOBS, f"--to={JOBS}"):
        listed = site.printed("task", "ls", where, "--all", "--tag=red", "--limit=1000")
        assert short_ids(each["id"] for each in listed[0]["tasks"]) == expected
    assert site.printed("task", "count", JOBS, "--tag=red")[0]["total"] == len(expected)


async def test_bulk_changes_each_match(site: Site) -> None:
    box, items = await site.client.mailbox_create(new_name()), new_items("bulk", 28)
    await site.model.submit(box, items)
    expected = short_ids(item.task for item in tagged(items, ["red"]))
    assert (await site.client.task_bulk(box, "cancel", tags=["red"])).done == len(expected)
    canceled = await pages(site.client, f"TASK.LIST {box}", "tasks", state="canceled")
    assert short_ids(each["task"] for each in canceled) == expected
    assert (await site.client.task_bulk(box, "retry", state="canceled")).done == len(expected)
    assert (await site.client.task_count(box)).states == {"submitted": len(items)}


async def test_history_of_a_task(site: Site) -> None:
    """Its signals, steps, events and subtasks, for the worker and for each kind of reader."""
    client, values = site.client, texts(new_items("signal", 8))
    box, children = await client.mailbox_create(new_name()), await client.mailbox_create(new_name())

    async def collect(count: int, task: mq9.RunningTask) -> list[str]:
        found = []
        for _ in range(count):
            found.append(await task.step("copy", str, await task.wait_for("value")))
            await task.submit(children, "work")
        await task.sleep("pause", 0.01)
        for value in found:
            await task.progress(value)
        return found

    task = await client.submit(box, len(values))
    for value in values:
        await task.signal("value", value)
    async with client.work(box, collect):
        assert await task.result(timeout_s=WAIT_S) == values

    steps = await task.steps()
    assert [step.result for step in steps if step.name == "copy"] == values
    events = [each.value async for each in task.events(follow=False)]
    assert [value for value in events if value in values] == values
    assert len(await task.tree()) == 1 + len(values)
    (shown,) = site.printed("task", "show", task.id, "--all")
    assert (len(shown["steps"]), len(shown["events"])) == (len(steps), len(events))

    path = f"{box}/tasks/{short_id(task.id)}"
    replies = [site.http.get(f"{path}/steps")]
    while after := replies[-1].get("next"):
        replies.append(site.http.get(f"{path}/steps?after={after}"))
    rows = [row for reply in replies for row in reply.get("steps", [])]
    assert [row["value"]["result"] for row in rows if row["name"] == "copy"] == values
    assert site.http.get(path)["result"] == values


async def test_results_of_a_task_group(site: Site) -> None:
    box, values = await site.client.mailbox_create(new_name()), texts(new_items("member", 12))

    async def echo(text: str) -> str:
        return text

    group = await site.client.submit_many(box, values)
    async with site.client.work(box, echo):
        assert await group.results(timeout_s=WAIT_S) == values
    assert Counter([task.index async for task in group.as_completed()]) == Counter(
        range(len(values))
    )


# --- Mailboxes, schedules and agents --------------------------------------------------------------


def sorted_field(rows: Iterable[dict[str, Any]], field: str) -> list[str]:
    """Return the names of the model among the rows. Other tests add their own names."""
    return sorted(row[field] for row in rows if row[field].startswith(LISTED))


async def test_mailbox_lists(site: Site) -> None:
    for rows in (
        await pages(site.client, "MAILBOX.LS", "mailboxes", prefix=LISTED, limit=PAGE),
        await pages(site.console, "MAILBOX.LS", "mailboxes", all=True, contains="ted", limit=PAGE),
        (await anext(site.client.mailbox_watch(prefix=LISTED))).changed,
        site.printed("mailbox", "ls")[0]["mailboxes"],
        site.printed("mailbox", "ls", "--all")[0]["mailboxes"],
    ):
        assert sorted_field(rows, "mail_address") == site.model.names


async def test_schedule_lists(site: Site) -> None:
    assert sorted(each.name for each in await site.client.schedule_list(ORDERS)) == site.model.names
    everywhere = site.printed("schedule", "ls")[0]["schedules"]
    assert sorted_field(everywhere, "mail_address") == site.model.names
    assert sorted_field(everywhere, "name") == site.model.names


async def test_agent_lists(site: Site) -> None:
    names, discovered = site.model.names, []
    for page in range(1, len(names) // PAGE + 2):
        agents = await site.client.agent_discover(tags=["listed"], limit=PAGE, page=page)
        assert agents.total == len(names)
        discovered += agents
    watched = (await anext(site.client.agent_watch(prefix=LISTED))).changed
    for rows in (discovered, watched, site.printed("agent", "ls", "--limit=100")[0]["agents"]):
        assert sorted_field(rows, "name") == names

    replies = [site.monitor.get(f"/agents?tag=listed&pageSize={PAGE}")]
    while token := replies[-1].get("pageToken"):
        replies.append(site.monitor.get(f"/agents?tag=listed&pageToken={token}"))
    entries = [entry["metadata"] for reply in replies for entry in reply["items"]]
    assert sorted_field(entries, "mailbox") == names
