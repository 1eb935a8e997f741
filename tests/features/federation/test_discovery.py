"""The grants of both clusters select the agents that a search finds."""

from contextlib import closing
from typing import Any

import pytest

from mq9.common.config.limits import PEER_PATTERNS_MAX
from tests.access.trusted_cards import SIGNED, TRUST
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.registry.steps import register


@pytest.mark.slow
def test_hidden_agents_of_a_peer_are_not_counted() -> None:
    with closing(FederatedSite("us", "eu")) as us, closing(FederatedSite("eu", "us")) as eu:
        for name in ("shop.a", "shop.b", "shop.secret", "shop.closed", "hr.a"):
            register(eu.nodes[0], eu.operator, name=name, verified=True)
        eu.load(
            "us may receive $agents",
            "us never receive $agents.*.secret",
            "us may send >",
            "us never send shop.closed",
        )
        wire = Wire(us, eu)
        wire.run(2)

        def found(*grants: str, **body: Any) -> tuple[list[str], int]:
            us.load(*(f"ann may {grant}" for grant in grants))
            reply = wire.command(
                us.user("ann"), "AGENT.DISCOVER", {"clusters": True, "limit": 1, **body}
            )
            assert "partial" not in reply
            return [agent["mailbox"] for agent in reply["agents"]], reply["total"]

        assert found("receive $agents", "send $peers.>") == (["hr.a@eu"], 3)
        assert found("receive $agents.shop.>", "send $peers.eu.>") == (["shop.b@eu"], 2)
        assert found("receive $agents", "send $peers.*.shop.a") == (["shop.a@eu"], 1)
        assert found("receive $agents", "send >") == ([], 0)
        assert found("receive $agents", "send $peers.>", verified=True) == ([], 0)
        too_many = [f"receive $agents.team{number}.>" for number in range(PEER_PATTERNS_MAX + 1)]
        assert found(*too_many, "send $peers.>") == ([], 0)
        for number in range(9):  # more than one iteration checks
            register(eu.nodes[0], eu.operator, name=f"more.n{number}")
        addresses, total = found("receive $agents", "send $peers.>", limit=11)
        assert (len(addresses), total) == (11, 12)


def test_card_of_a_peer_is_verified_with_our_lines() -> None:
    with closing(FederatedSite("us", "eu")) as us, closing(FederatedSite("eu", "us")) as eu:
        eu.load("us may receive $agents", "us may send >", TRUST)
        for name in ("pay.eu", "copy"):
            register(eu.nodes[0], eu.operator, name=name, agent_card=SIGNED)
        wire = Wire(us, eu)
        wire.run(2)
        for line, expected in ((TRUST, []), (f"{TRUST} from=peer:eu", [("pay.eu@eu", "acme")])):
            us.load("ann may receive $agents", "ann may send $peers.>", line)
            reply = wire.command(
                us.user("ann"), "AGENT.DISCOVER", {"clusters": True, "verified": True}
            )
            assert [(each["mailbox"], each["signer"]) for each in reply["agents"]] == expected
