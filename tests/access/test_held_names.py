"""A name belongs to its agent also while it is stopped, on one broker and in a cluster."""

from pathlib import Path
from typing import Any

import pytest

from mq9.common.config.limits import HELD_NAME_CHECK_S
from mq9.protocol.agent_names import hashed_address
from tests.access.replies import reply_of
from tests.cluster.in_process_cluster import InProcessCluster
from tests.support.later import BrokersWithUsers, open_scene

GRANTS = (
    *(f"user {name} key={name[0] * 16}:{'0' * 64}" for name in ("anna", "chris")),
    *(
        f"anyone may {right}"
        for right in ("manage $mailboxes", "manage $agents.>", "receive $agents", "send >")
    ),
)
NAME = "translator"
OWN = f"{hashed_address(NAME)}~{'t' * 22}"


def call(scene: BrokersWithUsers, user: str, command: str, **fields: Any) -> dict[str, Any]:
    """Without a user, there is no access control."""
    return reply_of(scene, scene.client(user) if user else scene.host.client(), command, fields)


def inbox(scene: BrokersWithUsers, user: str) -> str:
    return call(scene, user, "MAILBOX.CREATE")["mail_address"]


def start(scene: BrokersWithUsers, user: str, mailbox: str = OWN, **fields: Any) -> dict[str, Any]:
    """What `agent` of a client sends."""
    if mailbox.startswith(NAME):
        call(scene, user, "MAILBOX.CREATE", name=mailbox, agent=NAME, exist_ok=True)
    return call(scene, user, "AGENT.REGISTER", name=NAME, mailbox=mailbox, instance="1", **fields)


def run_once(scene: BrokersWithUsers, user: str, mailbox: str = OWN) -> None:
    assert start(scene, user, mailbox)["error"] == ""
    assert call(scene, user, "AGENT.UNREGISTER", name=NAME, mailbox=mailbox)["error"] == ""


def is_taken_by(scene: BrokersWithUsers, user: str) -> bool:
    reply = call(scene, user, "AGENT.REGISTER", name=NAME, mailbox=inbox(scene, user))
    assert reply.get("code") in (None, "FORBIDDEN")
    return not reply["error"]


def held(scene: BrokersWithUsers) -> list[str]:
    return [hold.name for each in scene.brokers for hold in each.broker.registry.held]


def test_only_the_owner_registers_the_name_of_a_stopped_agent(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS)
    run_once(scene, "anna")
    # a repeated request
    assert (
        call(scene, "anna", "AGENT.UNREGISTER", name=NAME, mailbox=OWN)["code"] == "AGENT_NOT_FOUND"
    )
    assert call(scene, "eve", "AGENT.UNREGISTER", name=NAME)["code"] == "FORBIDDEN"
    assert (
        call(scene, "eve", "AGENT.REGISTER", name=NAME, mailbox=hashed_address(NAME))["code"]
        == "FORBIDDEN"
    )
    assert start(scene, "eve", inbox(scene, "eve"))["code"] == "FORBIDDEN"
    assert not is_taken_by(scene, "eve")
    run_once(scene, "chris")  # with the same agent key
    assert is_taken_by(scene, "chris")
    assert held(scene) == []


def test_only_the_owner_names_the_successor_of_a_held_name(scene: BrokersWithUsers) -> None:
    start(scene, "", state="revoked")  # Such an agent leaves no card.
    call(scene, "", "AGENT.UNREGISTER", name=NAME, mailbox=OWN)
    fields = {"name": NAME, "exclusion": "replaced", "successor": "other"}
    assert call(scene, "", "AGENT.EXCLUDE", **fields)["code"] == "FORBIDDEN"
    assert call(scene, "", "AGENT.EXCLUDE", mailbox=OWN, **fields) == {"error": "", "known": False}


def test_name_leads_to_the_chosen_mailbox_of_its_owner(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS)
    run_once(scene, "anna", first := inbox(scene, "anna"))
    scene.host.advance(1)
    assert call(scene, "eve", "MAILBOX.CREATE", name=OWN, agent=NAME)["is_new"]
    assert first.startswith(call(scene, "chris", "AGENT.RESOLVE", name=NAME)["mail_address"])
    scene.host.advance(1)
    start(scene, "anna", second := inbox(scene, "anna"))
    assert second.startswith(call(scene, "chris", "AGENT.RESOLVE", name=NAME)["mail_address"])


def test_name_is_held_after_its_registration_has_expired(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS)
    call(scene, "anna", "AGENT.REGISTER", name=NAME, mailbox=inbox(scene, "anna"), ttl=1)
    scene.host.advance(1)
    assert not is_taken_by(scene, "eve")
    assert is_taken_by(scene, "anna")


def test_agent_with_grants_and_without_a_key_keeps_its_name(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS, f"anna may manage, receive {NAME}", f"chris may receive {NAME}")
    start(scene, "anna", NAME)
    assert not is_taken_by(scene, "eve")
    call(scene, "eve", "AGENT.UNREGISTER", name=NAME)
    assert not is_taken_by(scene, "eve")
    assert start(scene, "chris", NAME)["error"] == ""


@pytest.mark.parametrize(
    ("user", "command", "fields"),
    [
        ("anna", "AGENT.UNREGISTER", {"name": NAME}),
        ("boss", "AGENT.UNREGISTER", {"name": NAME}),
        ("chris", "AGENT.UNREGISTER", {"name": NAME, "mailbox": OWN, "release": True}),
        ("anna", f"MAILBOX.REMOVE.{OWN}", {}),
    ],
    ids=["user", "operator", "token", "mailbox"],
)
def test_owner_or_operator_releases_the_name(
    scene: BrokersWithUsers, user: str, command: str, fields: dict[str, Any]
) -> None:
    scene.grant(*GRANTS)
    run_once(scene, "anna")
    assert call(scene, user, command, **fields)["error"] == ""
    assert is_taken_by(scene, "eve")
    assert held(scene) == []


def test_without_access_control_the_key_decides(scene: BrokersWithUsers) -> None:
    run_once(scene, "")
    assert not is_taken_by(scene, "")
    # only a card
    assert call(scene, "", "AGENT.REGISTER", name=NAME, mailbox=hashed_address(NAME))["error"] == ""
    assert not is_taken_by(scene, "")
    for mailbox in (OWN, inbox(scene, ""), inbox(scene, "")):
        run_once(scene, "", mailbox)


def test_dead_letter_creates_no_mailbox_with_the_name(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS)
    run_once(scene, "anna")
    trap = call(scene, "eve", "MAILBOX.CREATE", dead_letter=NAME)["mail_address"]
    call(scene, "eve", f"MSG.SEND.{trap}")
    [message] = call(scene, "eve", f"MSG.FETCH.{trap}", group_name="g", deliver="earliest")[
        "messages"
    ]
    scene.client().publish(
        f"MSG.ACK.{trap}", {"group_name": "g", "msg_id": message["msg_id"], "outcome": "dead"}
    )
    scene.host.advance(1)
    # so the client asks for the address
    assert call(scene, "chris", f"MSG.SEND.{NAME}")["code"] == "MAILBOX_NOT_FOUND"


def _wait_for_check(scene: BrokersWithUsers) -> None:
    scene.host.clock.advance(HELD_NAME_CHECK_S)  # without the ticks of an hour
    scene.host.advance(1)


@pytest.mark.slow
def test_name_stays_held_until_its_mailbox_is_gone(tmp_path: Path) -> None:
    cluster = InProcessCluster()
    scene = BrokersWithUsers(cluster["a"], cluster["b"])
    scene.grant(*GRANTS)
    run_once(scene, "anna")
    slot = cluster.slot(NAME)
    successor = cluster["b" if cluster.leaders[slot][0] == "a" else "a"]
    cluster.move(slot, successor.node)
    successor.broker.registry.start()  # this cluster moves only mailboxes by itself
    assert not is_taken_by(scene, "eve")
    cluster.close()
    with open_scene("server", storage="lmdb", data_dir=str(tmp_path)) as scene:
        scene.grant(*GRANTS)
        run_once(scene, "anna")
        scene.host.restart()
        scene.grant(*GRANTS)
        _wait_for_check(scene)
        assert not is_taken_by(scene, "eve")
        call(scene, "anna", f"MAILBOX.REMOVE.{OWN}")
        _wait_for_check(scene)
        scene.host.restart()
        assert held(scene) == []
