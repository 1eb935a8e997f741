"""The name of an agent leads to its mailbox, and no later client can divert it."""

from collections.abc import Iterator

import pytest

from mq9.protocol.agent_names import hashed_address
from mq9.testing.broker import InProcessClient
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.reports.waiting_tasks import create, fail
from tests.mailbox.tasks.commands import fetch, send
from tests.registry.steps import register
from tests.support.later import PLACES, BrokersWithUsers, open_scene

NAME = "support-triage"
ADDRESS = hashed_address(NAME)


@pytest.fixture(
    params=[PLACES[0], *(pytest.param(each, marks=pytest.mark.slow) for each in PLACES[1:])]
)
def scene(request: pytest.FixtureRequest) -> Iterator[BrokersWithUsers]:
    with open_scene(request.param, naming="extended") as scene:
        yield scene


def resolve(client: InProcessClient, name: str = NAME) -> str:
    reply = client.command("AGENT.RESOLVE", {"name": name})
    return str(reply.get("mail_address") or reply["code"])


def test_name_leads_to_the_mailbox_of_an_offline_agent(scene: BrokersWithUsers) -> None:
    client = scene.host.client()
    for name in (NAME, "Support Triage", "翻译", "triage"):
        assert resolve(client, name) == "MAILBOX_NOT_FOUND"
        create(client, f"{hashed_address(name)}~{'t' * 32}", agent=name)
        assert resolve(client, name) == hashed_address(name)
    assert resolve(client, "") == resolve(client, "x" * 5000) == "INVALID_REQUEST"


def test_existing_mailbox_keeps_its_address(scene: BrokersWithUsers) -> None:
    client = create(create(scene.host.client(), NAME), ADDRESS, agent=NAME)
    assert resolve(create(client, NAME, exist_ok=True)) == NAME


@pytest.mark.parametrize("way", ["registration", "reservation", "dead letter"])
def test_later_client_cannot_divert_a_name(scene: BrokersWithUsers, way: str) -> None:
    create(scene.host.client(), ADDRESS, agent=NAME)
    scene.host.advance(0.01)
    other = scene.host.client()
    if way == "registration":
        register(scene.host, other, name=NAME, mailbox="elsewhere")
    elif way == "reservation":
        register(scene.host, other, name="other", mailbox=NAME)
        other.send(NAME, b"creates the mailbox")
    else:
        send(create(other, max_deliver=1, dead_letter=NAME))
        fail(other, fetch(other)[0])
    assert other.command("MAILBOX.CREATE", {"name": NAME})["code"] == "MAILBOX_EXISTS"
    assert resolve(other) == ADDRESS


@pytest.mark.parametrize("option", ["exist_ok", "public"])
def test_mailbox_with_the_name_of_an_agent_takes_no_mail(
    scene: BrokersWithUsers, option: str
) -> None:
    create(scene.host.client(), ADDRESS, agent=NAME)
    scene.host.advance(0.01)
    other = scene.host.client()
    replies = [other.command("MAILBOX.CREATE", {"name": NAME, option: True}) for _ in range(2)]
    assert [(each["mail_address"], each["is_new"], each["is_agent_name"]) for each in replies] == [
        (NAME, True, True),
        (NAME, False, True),
    ]
    other.send(NAME, b"for the mailbox")
    assert [other.command(f"MAILBOX.INFO.{each}")["messages"] for each in (NAME, ADDRESS)] == [1, 0]
    assert resolve(other) == ADDRESS


def test_name_leads_to_a_chosen_mailbox(scene: BrokersWithUsers) -> None:
    register(scene.host, scene.host.client(), name=NAME, mailbox="chosen")
    scene.host.advance(0.01)
    assert resolve(create(scene.host.client(), ADDRESS, agent=NAME)) == "chosen"


def test_user_without_a_right_learns_nothing(scene: BrokersWithUsers) -> None:
    scene.grant()
    create(scene.client("boss"), ADDRESS, agent=NAME)
    assert resolve(scene.client()) == resolve(scene.client(), ADDRESS) == "MAILBOX_NOT_FOUND"
    scene.grant(f"eve may send {ADDRESS}")
    assert resolve(scene.client()) == ADDRESS


@pytest.mark.slow
def test_name_and_flows_stay_when_the_slot_moves() -> None:
    cluster = InProcessCluster()
    scene = BrokersWithUsers(cluster["a"], cluster["b"])
    scene.grant("boss may manage $mailboxes.>")
    boss = create(scene.client("boss"), ADDRESS, agent=NAME)
    for leader in "aba":
        cluster.move(cluster.slot(ADDRESS), leader)
        send(boss, to=resolve(boss))
    assert [each["submitted"] for each in boss.command("TASK.FLOWS")["flows"]] == [3]
    assert [
        each["waiting"]["code"] for each in boss.command("TASK.FIND", {"why": True})["tasks"]
    ] == ["no_worker"] * 3
    cluster.close()
