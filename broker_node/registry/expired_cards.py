"""What remains of an expired agent: a card that only routing sees, and that gets no work.

An agent expires after its `ttl`, or at once with an UNREGISTER, which a plain NATS client sends
whenever it exits. Without the card, its requests would then go to the runner-up.

The card is a stopped agent with `has_expired`. It keeps the registration, the vectors and the
search document. See docs/design/routing.md#successors.

A last report marks the card, and it counts towards no quota. A broker keeps 1,000 of up to 256 KiB,
with a share for each account; a further card replaces the account's oldest one. The card does not
reserve its name. A REGISTER replaces it, and an UNREGISTER with `release` or the release of a held
name deletes it.
"""

from dataclasses import replace

from broker_node.registry.agents import OFFLINE, Agent
from broker_node.registry.clients import DISCONNECTED
from broker_node.registry.records import ACTIVE, REVOKED, Report
from mq9.common.config.limits import EXPIRED_CARD_BYTES_MAX, EXPIRED_CARD_KEEP_S


def card_left_by(agent: Agent, now_ms: int) -> Agent | None:
    """Return the card of an agent that expires or unregisters, or None if it leaves none."""
    if agent.is_temporary:
        return None
    is_early = now_ms < agent.expires_ms
    last_seen_ms = (agent.left_ms(now_ms) or now_ms) if is_early else agent.last_seen_ms
    kept_until_ms = min(agent.expires_ms, now_ms) + 1000 * EXPIRED_CARD_KEEP_S
    is_outdated = agent.has_expired or kept_until_ms <= now_ms
    if is_outdated or agent.state == REVOKED or agent.size_bytes > EXPIRED_CARD_BYTES_MAX:
        return None
    card = replace(
        agent,
        gone=False,
        is_stopped=True,
        has_expired=True,
        last_seen_ms=last_seen_ms,
        ttl_s=(kept_until_ms - last_seen_ms) // 1000,
        presence=DISCONNECTED,
        roster=None,
        roster_bytes=0,
        pulse=None,
        writes=0,
    )
    card.apply_report(last_report(card))
    return card


def last_report(card: Agent) -> Report:
    """Return the row that marks a registration as such a card."""
    return Report(
        card.last_seen_ms,
        ttl_s=card.ttl_s,
        heartbeat_s=0,
        state=ACTIVE,
        status=OFFLINE,
        body=b"{}",
        is_stopped=True,
        has_expired=True,
    )
