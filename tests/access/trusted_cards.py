"""A signed agent card, the access lines that trust its key, and registries that check it."""

from typing import Any

from jwt.algorithms import ECAlgorithm

from mq9.access.public_keys import source_of
from mq9.cards.signatures import Binding, sign
from tests.access.replies import reply_of
from tests.cards.signed_card import CARD, KEY
from tests.support.later import BrokersWithUsers

GRANTS = ("anyone may receive $agents", "eve may manage $agents.>", "boss may manage $agents.>")
TRUST = f"trust acme {source_of(KEY.public_key())}"
SIGNED = sign(CARD, KEY, Binding())


def jwk(key: Any) -> dict[str, Any]:
    return ECAlgorithm.to_jwk(key.public_key(), as_dict=True)


def agents_of(scene: BrokersWithUsers, **query: Any) -> list[dict[str, Any]]:
    """In this cluster, each broker finds only the agents that it leads."""
    clients = [scene.log_in(each.client(), "boss") for each in scene.brokers]
    return [
        agent
        for client in clients
        for agent in reply_of(scene, client, "AGENT.DISCOVER", query)["agents"]
    ]
