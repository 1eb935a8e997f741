"""What the table does not show of redrive, export and import: several messages, repetitions, and what is missing."""

import io
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.cli.common.command import MailboxSession
from mq9.cli.mailboxes import dlq, mailbox
from tests.features.federation.linked_sites import Wire
from tests.options.columns import output_of
from tests.options.rows import CONTENT
from tests.options.trial import MESSAGE, PAUSE_S, PLAIN, SESSION, OptionTrial, opened

pytestmark = pytest.mark.anyio


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[OptionTrial]:
    """Its clock agrees with that of the machine."""
    async with opened(MESSAGE, PLAIN, {}, tmp_path) as scene:
        await scene.open_site("us", "eu")
        scene.advance(PAUSE_S)
        yield scene


async def redrive(scene: OptionTrial, address: str = "jobs.dead") -> None:
    await output_of(dlq.redrive(MailboxSession(server=scene.url), address, all_=True))


async def export(scene: OptionTrial, address: str = "jobs", **flags: Any) -> str:
    return await output_of(mailbox.export(MailboxSession(server=scene.url), address, **flags))


async def import_(scene: OptionTrial, lines: str, address: str = "jobs", **flags: Any) -> str:
    return await output_of(
        mailbox.import_(MailboxSession(server=scene.url), address, **flags), lines, scene.directory
    )


async def stored(scene: OptionTrial) -> list[tuple[str, str | None]]:
    return [(each.text, each.key) for each in await scene.worker.query(scene.box)]


async def fail(scene: OptionTrial, text: str, **options: Any) -> None:
    await scene.sender.send(scene.box, text, **options)
    await scene.report(await scene.take(), "dead")


# --- Redrive --------------------------------------------------------------------------------------------------------


async def test_dead_letter_replaces_no_newer_message(scene: OptionTrial) -> None:
    await fail(scene, "old", key="state")
    await scene.sender.send("jobs", "new", key="state")
    await redrive(scene)
    assert await stored(scene) == [("new", "state"), ("old", None)]


@pytest.mark.parametrize("priority", ["normal", "urgent"])
async def test_newest_of_two_dead_letters_gets_the_key(scene: OptionTrial, priority: str) -> None:
    await fail(scene, "old", key="state")
    await fail(scene, "new", key="state", priority=priority)
    await redrive(scene)
    assert [each.text for each in await scene.worker.query("jobs", key="state")] == ["new"]


async def test_letter_returns_beside_its_original(scene: OptionTrial) -> None:
    """Another group keeps the original. With the same key and content, the broker would take the letter for a duplicate."""
    await scene.worker.fetch("jobs", group_name="audit", max_wait_s=0)
    await fail(scene, "work", key="state")
    await redrive(scene)
    assert (await scene.take()).text == "work"


async def test_letter_of_a_private_mailbox_keeps_its_key(scene: OptionTrial) -> None:
    scene.box = await scene.worker.mailbox_create("own", private=True, dead_letter="own.dead")
    await fail(scene, "work", key="state")
    await redrive(scene, scene.box.replace("own~", "own.dead~"))
    assert await stored(scene) == [("work", "state")]


async def test_release_from_a_quarantine_keeps_the_options(scene: OptionTrial) -> None:
    await scene.sender.send("jobs", "old", key="state")
    scene.site.load("check jobs card=quarantine into=review")
    assert (
        await scene.sender.send("jobs", "4111 1111 1111 1111", key="state", delay_s=300, ttl_s=60)
    ).quarantined
    scene.site.load("")
    scene.advance(PAUSE_S)
    await redrive(scene, "review")
    scene.advance(299)
    assert await stored(scene) == [("old", "state")]
    scene.advance(2)
    assert await stored(scene) == [("4111 1111 1111 1111", "state")]
    scene.advance(62)
    assert await stored(scene) == []


async def test_message_that_a_peer_refused_keeps_the_options(scene: OptionTrial) -> None:
    us, url, sender = scene.site, scene.url, scene.sender
    await scene.open_site("eu", "us")
    scene.wire, scene.url, scene.box = Wire(us, scene.site), url, "later"
    await sender.send("later@eu", "work", key="state", delay_s=200)
    scene.advance(4)
    await scene.create("later")
    await redrive(scene, "refused.eu")
    scene.advance(100)
    assert await stored(scene) == []
    scene.advance(102)
    assert await stored(scene) == [("work", "state")]


# --- Export and import ----------------------------------------------------------------------------------------------


async def test_delayed_messages_are_imported_once_and_in_order(scene: OptionTrial) -> None:
    """There are several pages of equal messages. The time to live begins when a message is due."""
    receipts = [await scene.sender.send("jobs", "same", delay_s=500) for _ in range(150)]
    await scene.sender.send("jobs", "new", key="state", delay_s=200, ttl_s=200)
    await scene.sender.send("jobs", "old", key="state")
    lines = await export(scene)
    assert not [
        each
        for each in receipts
        if each.delay_id in lines or str(int(each.delay_id, 16) // 1000) in lines
    ]
    await scene.open_site("new")
    assert [await import_(scene, lines) for _ in range(2)] == [
        "sent 152 messages\n",
        "sent 0 messages\n",
    ]
    for seconds, expected in ((100, [("old", "state")]), (200, [("new", "state")]), (150, [])):
        scene.advance(seconds)
        assert await stored(scene) == expected
    scene.advance(100)
    assert (await scene.worker.mailbox_info("jobs")).messages == 150


async def test_any_broker_exports_delayed_messages(scene: OptionTrial) -> None:
    await scene.open_site("cluster", is_cluster=True)
    assert scene.site.cluster is not None
    box = await scene.worker.mailbox_create(scene.site.cluster.address_at("b"))
    await scene.sender.send(box, "later", delay_s=500, priority="urgent")
    line = json.loads(await export(scene, box))
    assert (line["payload"], line["priority"], line["create_time_ms"]) == (
        "later",
        "urgent",
        scene.site.clock.wall_ms() + 500_000,
    )


async def test_only_the_owner_lists_delayed_messages(scene: OptionTrial) -> None:
    box = await scene.worker.mailbox_create()
    with pytest.raises(mq9.errors.NotFound):
        await scene.sender.command("MSG.DELAYED", box.send_address, fields={})
    with pytest.raises(mq9.errors.RequestError, match="after is not a `next`"):
        await scene.sender.command("MSG.DELAYED", box, fields={"after": "zz"})


async def test_import_needs_no_session(scene: OptionTrial) -> None:
    await scene.sender.send("jobs", "work", session=SESSION)
    lines = await export(scene)
    await scene.sender.mailbox_remove(SESSION)
    await import_(scene, lines)
    assert [each.headers for each in await scene.worker.query("jobs")] == [
        {"mq9-session": SESSION}
    ] * 2


async def test_limits_do_not_apply_to_an_imported_copy(scene: OptionTrial) -> None:
    await scene.sender.send("jobs", "work", session=SESSION, max_deliver=1, fair_key="acme")
    await scene.create("copy")
    await import_(scene, await export(scene, SESSION), "copy")
    assert [each.headers for each in await scene.worker.query("copy")] == [{"mq9-fair-key": "acme"}]


async def test_option_that_is_not_possible_is_an_error(scene: OptionTrial) -> None:
    await scene.sender.send("jobs", "work", storage="archive")
    await scene.sender.mailbox_create("fast", storage="memory")
    lines = await export(scene)
    with pytest.raises(mq9.errors.RequestError, match=r"line 1: .*mq9-storage"):
        await import_(scene, lines, "fast")
    assert await import_(scene, lines, "fast", without=("storage",)) == "sent 1 messages\n"


async def test_import_copies_a_file_within_its_cluster(scene: OptionTrial) -> None:
    for payload in ("first", io.BytesIO(CONTENT), "last"):
        await scene.sender.send("jobs", payload)
    lines, copy = await export(scene), await scene.worker.mailbox_create()
    assert [await import_(scene, lines, copy) for _ in range(2)] == [
        "sent 3 messages\n",
        "sent 0 messages\n",
    ]
    await scene.sender.mailbox_remove("jobs")
    assert [(await each.loaded()).payload for each in await scene.worker.query(copy)] == [
        b"first",
        CONTENT,
        b"last",
    ]


async def test_sealed_file_moves_without_a_key(scene: OptionTrial) -> None:
    await scene.sender.send("jobs", io.BytesIO(CONTENT), seal_for="translator")
    lines = await export(scene, files=str(scene.directory / "files"))
    await scene.open_site("new")
    await import_(scene, lines, files=str(scene.directory / "files"))
    assert (await (await scene.take()).loaded()).payload == CONTENT


@pytest.mark.parametrize(
    ("files", "text"),
    [(None, "does not have its file: use"), ("nowhere", "cannot be read: nowhere/")],
)
async def test_missing_file_names_its_line(
    scene: OptionTrial, files: str | None, text: str
) -> None:
    for payload in ("first", io.BytesIO(CONTENT)):
        await scene.sender.send("jobs", payload)
    lines = await export(scene)
    await scene.open_site("new")
    with pytest.raises(mq9.errors.RequestError, match=f"line 2: .*{text}"):
        await import_(scene, lines, files=files)
    assert await stored(scene) == [("first", None)]


async def test_id_of_a_file_is_no_path(scene: OptionTrial) -> None:
    line = json.dumps(
        {"payload": "x", "headers": {"mq9-sealed": "1 key", "mq9-object": "../stdin 1"}}
    )
    with pytest.raises(mq9.errors.RequestError, match=r"line 1: .*needs the id of the file"):
        await import_(scene, line, files=str(scene.directory))
