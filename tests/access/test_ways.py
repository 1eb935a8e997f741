"""Every way to a mailbox has the same result: without the grant, with one for another mailbox, and with conditions."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from broker_node.access.rules.principal import Identity, Principal
from mq9.protocol import broker_headers
from mq9.testing.broker import InProcessBroker
from tests.access.ways import (
    ONLY_TEXT,
    OWN,
    TO_STREAM,
    WAYS,
    TargetMailbox,
    Way,
    by_dead_letter,
    by_schedule,
    by_stream_schedule,
    marks_of,
    settings_for,
)
from tests.cluster.in_process_cluster import InProcessCluster

LARGE: Final = 1025  # bytes


@pytest.fixture
def way() -> Way | None:
    return None


@pytest.fixture
def site(tmp_path: Path, way: Way | None) -> Iterator[TargetMailbox]:
    (tmp_path / "access").write_text("")
    broker = InProcessBroker(
        access_file=str(tmp_path / "access"), embedding="none", **settings_for(way)
    )
    yield TargetMailbox(broker)
    broker.close()


# --- The ways ---------------------------------------------------------------------------------------------------------


ROWS: Final = [pytest.param(way, id=name, marks=marks_of(way)) for name, way in WAYS.items()]


@pytest.mark.parametrize("way", ROWS)
def test_same_result_on_every_way(site: TargetMailbox, way: Way) -> None:
    def sent(
        *grants: str, size: int = 1, priority: str = "normal", times: int = 1
    ) -> list[tuple[int, str]]:
        site.grant(*grants)
        for _ in range(times):
            way(site, b"x" * size, priority)
        return site.arrived()

    site.prepare(way)
    assert sent() == []
    assert sent("eve may send other", "eve may receive target") == []
    assert sent("eve may send target") == [(1, "normal")]
    assert sent("eve may send target", "eve never send target") == []
    limits = "eve may send target max-bytes=1KiB"
    if way not in (*TO_STREAM, *ONLY_TEXT):  # they have no priorities
        limits += " priority=low,normal"
        assert sent(limits, priority="low") == [(1, "low")]
        assert sent(limits, priority="urgent") == []
    assert sent(limits) == [(1, "normal")]
    assert sent(limits, size=LARGE) == []
    # the clock of the test is in the middle of January
    assert sent("eve may send target until=2027-01-01") == []
    assert sent("eve may send target until=2027-02-01") == [(1, "normal")]
    # the broker retries until the limit permits them
    is_indirect = way in (by_dead_letter, by_schedule, by_stream_schedule)
    # it also reads
    assert len(sent("eve may send target rate=2/s", times=3)) == (
        3 if is_indirect else 1 if way in ONLY_TEXT else 2
    )


@pytest.mark.parametrize("way", ROWS)
def test_no_way_stores_a_header_of_the_broker(site: TargetMailbox, way: Way) -> None:
    """The broker removes the header, or refuses the message. The last message shows that other headers arrive."""
    site.prepare(way)
    site.grant("eve may send target")
    for name in (*broker_headers.NAMES, "reply-to"):
        site.extra = {name.partition("[")[0]: "{kept" if name == "reply-to" else "{forged"}
        way(site, b"x", "normal")
    site.brokers[0].advance(2)
    stored = str(
        list(site.published())
        if site.streams
        else site.boss.command("MSG.QUERY.target", {})["messages"]
    )
    assert ("mq9-task" if way in ONLY_TEXT else "kept") in stored
    assert not re.search(r": .?{forged", stored)


def test_what_a_client_has_ordered_ends_with_its_grant(site: TargetMailbox) -> None:
    """Dead letters, the session of a task, and the next agent for it: the client may have disconnected long ago."""
    for is_permitted in (True, False):
        site.grant("eve may send target")
        other, box = site.own_box(dead_letter="target"), site.own_box()
        site.eve.send(other, b"bad")
        bad = site.fetch(other)
        site.eve.send(box, b"job", task="new", session="target", alternatives="target")
        job = site.fetch(box, fence=True)
        task = job["headers"]["mq9-task"]
        assert len(site.arrived()) == 1  # the copy for the session
        if not is_permitted:
            site.grant()
        site.eve.command(
            f"MSG.ACK.{other}", {"group_name": "g", "msg_id": bad["msg_id"], "outcome": "dead"}
        )
        site.eve.send(box, b"more", task=task)
        events = len(site.boss.command("MSG.QUERY.target", {"tags": ["task"]})["messages"])
        site.eve.command(
            f"TASK.UPDATE.{box}.{task}",
            {"state": "rejected", "fence": job["fence"]},
        )
        assert len(site.arrived()) == (
            4 if is_permitted else 0
        )  # the dead letter, the copy of `more`, and both messages of the task
        has_event = (
            len(site.boss.command("MSG.QUERY.target", {"tags": ["task"]})["messages"]) > events
        )
        assert has_event is is_permitted
        left = [
            each["payload"]
            for each in site.eve.command(f"MSG.QUERY.{other}", {"encoding": "text"})["messages"]
        ]
        assert ("bad" in left) is not is_permitted  # nothing is lost


def test_groups_of_who_has_created_the_mailbox(site: TargetMailbox) -> None:
    """The dead letters of a user need its present groups; a user that was removed has none."""
    control = site.brokers[0].broker.access
    key = "user eve groups={} key=0123456789abcdef:" + "0" * 64 + "\n"
    for group, arrives in (("workers", True), ("others", False), ("", False)):
        control.load(OWN + key.format("workers") + "group:workers may send target")
        site.eve.access = control.access_of(
            Identity(Principal("eve", frozenset({"workers"})), "key", ""), "192.0.2.1"
        )
        site.arrived()  # the letter that has waited for this grant
        box = site.own_box(dead_letter="target")
        site.eve.send(box, b"bad")
        bad = site.fetch(box)
        control.load(OWN + (key.format(group) if group else "") + "group:workers may send target")
        site.eve.command(
            f"MSG.ACK.{box}", {"group_name": "g", "msg_id": bad["msg_id"], "outcome": "dead"}
        )
        assert len(site.arrived()) == arrives, group


@pytest.mark.slow
@pytest.mark.parametrize("way", [row for row in ROWS if row.id != "AGENT.SEND"])
def test_same_result_in_a_cluster(way: Way) -> None:
    """Some of the mailboxes are on the other broker, and then move."""
    cluster = InProcessCluster(**settings_for(way))
    names = ("b", "a") if cluster.leaders[cluster.slot("target")][0] == "a" else ("a", "b")
    site = TargetMailbox(*(cluster[name] for name in names))
    site.prepare(way)
    for _ in range(2):
        for grants, size, arrives in (
            (("eve may send target",), 1, True),
            (("eve may send target max-bytes=1KiB",), LARGE, False),
            ((), 1, False),
            (("eve may send other",), 1, False),
        ):
            site.grant(*grants)
            way(site, b"x" * size, "normal")
            assert site.arrived() == ([(size, "normal")] if arrives else []), grants
        for slot, (name, _) in list(cluster.leaders.items()):
            cluster.move(slot, "a" if name == "b" else "b")
    cluster.close()
