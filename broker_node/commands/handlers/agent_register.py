"""AGENT.REGISTER: add an agent, or replace its registration."""

from __future__ import annotations

from broker_node.access.trust import Verification
from broker_node.commands.cards import check_addresses, screened
from broker_node.commands.request import Request
from broker_node.registry.clients import Registrant
from broker_node.registry.requests import parse_agent
from mq9.access.principal import OPERATOR_NAME
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, mailbox}`, once the agent is durable and every later DISCOVER finds it.

    For a card with signatures, it also has `signer`, or `not_verified` with the reason.
    """
    if not request.broker.is_writable:
        raise error("STORAGE_FULL")
    _verify(request, screened(request), may_wait=True)


def _verify(request: Request, payload: bytes, *, may_wait: bool) -> None:
    broker, trust = request.broker, request.broker.access.trust
    body = parse_agent(payload)
    check_addresses(body.fields)
    current = broker.registry.mailbox_of(body.name) if trust.policy.signers else None
    mailbox = body.address(broker.settings.naming, current[1] if current is not None else "")
    result = trust.verify(body.fields, body.name, mailbox, request.author.name if request.author is not None else OPERATOR_NAME)
    if result.may_need_key and may_wait:
        _wait_for_keys(request, payload)
        return
    signers = trust.signers_of(result.proofs)
    line = trust.policy.signers.unmet((body.name, mailbox), signers)
    if line is None:
        _register(request, payload, result)
    elif result.may_need_key and trust.is_incomplete:
        raise error("UNAVAILABLE", reason="the broker cannot load the keys of a signer, see its log")
    else:
        problem = f"the signer is {signers[0]}" if signers else result.problem or "the card has no signature"
        raise error("FORBIDDEN", reason=f"the access document has `{line.text}`, but {problem}")


def _wait_for_keys(request: Request, payload: bytes) -> None:
    """The signer may have published a new key."""

    def resume() -> None:
        try:
            request.partition.check_open()
            _verify(request, payload, may_wait=False)
        except Mq9Error as failure:
            request.fail(failure)

    audit = request.partition.audit
    request.broker.access.trust.after_download(request.account.name, resume if audit is None else audit.bind(resume))


def _register(request: Request, payload: bytes, result: Verification) -> None:
    broker = request.broker
    signature = {"signer": broker.access.trust.signer_of(result.proofs), "not_verified": result.problem}

    def on_registered(failure: Mq9Error | None, mailbox: str) -> None:
        broker.counters.agents_registered += failure is None
        request.finish(failure, success(mailbox=mailbox, **{key: text for key, text in signature.items() if text}))

    is_granted = request.owner_hash is None
    may_create = is_granted or broker.access.policy is None
    client = Registrant(request.client.presence, request.account.name, may_create, is_granted, signing_keys=result.proofs)
    broker.agents.register(payload, on_registered, client)
