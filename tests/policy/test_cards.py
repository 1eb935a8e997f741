"""The content policy and the check of addresses, for each way in which an agent publishes something."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.access.replies import reply_of
from tests.access.trusted_cards import agents_of
from tests.policy.samples import ATTACK, AWS_KEY, CARD
from tests.support.later import PLACES, BrokersWithUsers, open_scene

GRANTS = ("anyone may receive $agents", "anyone may manage $agents.>")
AGENT = {"name": "hr.bot", "mailbox": "box~" + "aB3" * 14 + "x"}


@pytest.fixture(params=PLACES)
def scene(request: pytest.FixtureRequest) -> Iterator[BrokersWithUsers]:
    with open_scene(request.param) as scene:
        yield scene


def _ways(text: str) -> Iterator[tuple[str, dict[str, Any]]]:
    yield "AGENT.REGISTER", {"name": "hr.new", "description": text}
    yield "AGENT.REGISTER", {**AGENT, "payload": json.dumps({"skills": [{"description": text}]})}
    yield (
        "AGENT.REGISTER",
        {
            **AGENT,
            "tools": [{"inputSchema": {"description": "It adds two numbers. " * 100 + text}}],
        },
    )
    yield "AGENT.REGISTER", {**AGENT, "restricted_fields": {"boss": {"note": text}}}
    yield "AGENT.REPORT", {**AGENT, "report_info": text}
    yield "AGENT.REPORT", {**AGENT, "restricted_fields": {"boss": {"note": text}}}
    yield "AGENT.REPORT", {"mailbox": AGENT["mailbox"], "report_info": text}


@pytest.mark.parametrize(
    ("kind", "text"),
    [("secret", AWS_KEY), pytest.param("injection", ATTACK, marks=pytest.mark.slow)],
    ids=["secret", "injection"],
)
def test_no_way_publishes_what_a_line_holds_back(
    scene: BrokersWithUsers, kind: str, text: str
) -> None:
    for where in (">", "$agents.hr.>"):
        scene.grant(
            *GRANTS,
            f"check {where} {kind}=quarantine into=review card=reject unsealed=reject unless=boss",
        )
        eve = scene.client()
        assert not reply_of(
            scene,
            eve,
            "AGENT.REGISTER",
            {**AGENT, "description": "Plans holidays", "instance": CARD.replace(" ", "")},
        )["error"]
        for command, body in _ways(text):
            assert reply_of(scene, eve, command, body).get("findings") == {kind: 1}, body
        assert text not in str(agents_of(scene))
        assert not reply_of(
            scene, scene.client("boss"), "AGENT.REPORT", {**AGENT, "report_info": text}
        )["error"]


def test_line_for_agents_comes_first_and_can_tag(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS, "check hr.> secret=reject", "check $agents.hr.bot secret=tag")
    eve = scene.client()
    assert (
        reply_of(scene, eve, "AGENT.REGISTER", {"name": "hr.new", "description": AWS_KEY})["code"]
        == "POLICY_VIOLATION"
    )
    for command in ("AGENT.REGISTER", "AGENT.REPORT"):
        reply_of(scene, eve, command, {**AGENT, "description": AWS_KEY, "policy_tags": []})
    [agent] = agents_of(scene)
    assert agent["policy_tags"] == agent["report"]["policy_tags"] == ["policy:secret"]
    # it still has its owner
    assert reply_of(scene, eve, "AGENT.REPORT", {"name": "hr.bot"})["code"] == "FORBIDDEN"


def test_only_addresses_that_cannot_work_are_errors() -> None:
    wrong = (
        "not a url",
        "http://",
        "https:/a",
        "http://a:99999",
        "http://{host}/",
        "${URL}",
        "http://[::1",
        "mq9://b/a..b",
        "://a",
    )
    usable = (
        "",
        "http://0.0.0.0:80",
        "http://[::1]/",
        "a.example:443",
        "10.0.0.1:50051",
        "/a2a",
        "unix:/run/a",
        "mq9://b/a.b",
    )
    with open_scene("server") as scene:
        client = scene.host.client()
        for url in wrong:
            for fields in ({"agent_card": {"url": url}}, {"supportedInterfaces": [{"url": url}]}):
                assert (
                    "url of the card cannot work"
                    in reply_of(scene, client, "AGENT.REGISTER", {"name": "a", **fields})["error"]
                ), url
        assert (
            "cannot work"
            in reply_of(
                scene, client, "AGENT.REPORT", {"name": "a", "agent_card": {"url": "http://"}}
            )["error"]
        )
        card = {"supportedInterfaces": [{"url": url} for url in usable]}
        assert not reply_of(
            scene, client, "AGENT.REGISTER", {"name": "a", "url": "my own text", "agent_card": card}
        )["error"]
