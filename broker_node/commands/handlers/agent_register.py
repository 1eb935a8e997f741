"""AGENT.REGISTER: add an agent, or replace its registration.

The card passes the content policy, and then the check of its signatures, which may have to wait
for the keys of a signer. If a stopped agent of another owner holds the name, the name is released
first, provided that its mailbox is gone.
"""

from typing import Final

import msgspec

from broker_node.access.rules.principal import OPERATOR_NAME
from broker_node.access.trust import Verification
from broker_node.commands.cards import check_addresses, screened
from broker_node.commands.names import release_if_unused
from broker_node.commands.registrants import is_temporary, lease_fields, names_of, registrant_of
from broker_node.commands.request import Request
from broker_node.commands.routing.replacement import Replacement
from broker_node.registry.requests import AgentBody, parse_agent
from mq9.access.tenants import check_agent
from mq9.common.config.limits import AGENT_INSTANCES_OVERDRAFT_MAX
from mq9.errors import Mq9Error, error
from mq9.protocol.agent_names import hashed_address
from mq9.protocol.replies import success

_SMALL_CARD_BYTES: Final = 4096  # A known agent can always return with a card of this size.


def handle(request: Request) -> None:
    """Reply: `{error, mailbox}`, once the agent is durable and every later DISCOVER finds it.

    For a card with signatures, it also has `signer`, or `not_verified` with the reason.
    """
    payload = screened(request)
    if not _verify_and_register(request, payload, may_wait=True):
        _wait_for_keys(request, payload)


def reply_again(request: Request, recorded: bytes) -> None:
    """Reply to a repetition. Leases are in memory, so it gets the present instances and lease."""
    body = parse_agent(request.payload, names=names_of(request))
    instances = request.broker.registry.instances.summary(body)
    lease = lease_fields(request, body, registrant_of(request))
    # The first leader may have failed between the registration and the replacement.
    Replacement(request, body).finish(msgspec.json.decode(recorded) | instances | lease)


def _presenter(request: Request) -> str:
    """Return the user that presents the card. Without access control, that is the operator."""
    return request.author.name if request.author is not None else OPERATOR_NAME


def _mailbox_of(request: Request, body: AgentBody) -> str:
    """Return the address that a signature must cover.

    Raises FORBIDDEN if it would put the agent into another tenant.
    """
    broker, trust = request.broker, request.broker.access.trust
    current = broker.registry.mailbox_of(body.name) if trust.policy.signers else None
    mailbox = body.address(broker.settings.naming, current[1] if current is not None else "")
    names = broker.access.names_of(broker.access.tenant_at(mailbox))
    # Only exact names are checked, because other tenants can have such agents from old releases.
    if names.is_exact and mailbox == hashed_address(body.name):
        check_agent(body.name, (names.tenant,))
    return mailbox


def _verify_and_register(request: Request, payload: bytes, *, may_wait: bool) -> bool:
    """Verify the signatures of the card, and register the agent; or raise an Mq9Error.

    Returns False, without an effect, if the card needs a key that a signer may have published.
    """
    broker, trust = request.broker, request.broker.access.trust
    body = parse_agent(payload, names=names_of(request))
    check_addresses(body.fields)
    mailbox = _mailbox_of(request, body)
    agent = broker.registry.table.unexpired(body.name)
    result = trust.verify(
        body.fields,
        body.name,
        mailbox,
        _presenter(request),
        agent.signing_keys if agent is not None else (),
    )
    signers = trust.signers_of(result.proofs)
    unmet_line = trust.policy.signers.unmet((body.name, mailbox), signers)
    sources = trust.sources_for(_presenter(request)) if result.may_need_key else []
    could_gain_by_key = unmet_line is not None or not signers
    if sources and may_wait and could_gain_by_key:
        return False
    if unmet_line is None:
        _register(request, payload, body, result)
        return True

    if absent := next((each for each in sources if each.keys is None), None):
        raise error(
            "UNAVAILABLE",
            reason=f"the broker {absent.problem or 'has not loaded the keys of a signer yet'}",
        )
    why_unsigned = result.problem or "the card has no signature"
    problem = f"the signer is {signers[0]}" if signers else why_unsigned
    raise error("FORBIDDEN", reason=f"the access document has `{unmet_line.text}`, but {problem}")


def _wait_for_keys(request: Request, payload: bytes) -> None:
    """Load the keys of the signers, and try the registration again."""

    def attempt(is_last: bool) -> bool:
        """Return whether the request needs no further attempt."""
        try:
            request.partition.check_open()
            return _verify_and_register(request, payload, may_wait=not is_last)
        except Mq9Error as failure:
            request.fail(failure)
            return True

    trust, audit = request.broker.access.trust, request.partition.audit
    sources = trust.sources_for(_presenter(request))
    trust.servers.wait(
        request.account.name, sources, attempt if audit is None else audit.bind(attempt)
    )


def _may_overdraw(request: Request, body: AgentBody) -> bool:
    """Return whether the agent may register beyond its quota or the disk reserve.

    A worker must be able to start, because only it can work off the backlog that fills them.
    """
    registry, partition, size = request.broker.registry, request.partition, len(request.payload)
    agent = registry.table.unexpired(body.name)
    is_known = agent is not None or registry.hold_of(body.name) is not None
    has_many = agent is not None and agent.instance_count >= AGENT_INSTANCES_OVERDRAFT_MAX
    if is_known and not has_many and size <= _SMALL_CARD_BYTES:
        return True
    is_worker = is_known or "instance" in body.fields
    return is_worker and partition.mailboxes.capacity.has_storage_overdraft(
        partition.durable, request.account.name, size
    )


def _register(request: Request, payload: bytes, body: AgentBody, result: Verification) -> None:
    broker = request.broker
    replacement = Replacement(request, body)
    outcome = {
        "signer": broker.access.trust.signer_of(result.proofs),
        "not_verified": result.problem,
        "temporary": is_temporary(request),
    }
    fields = {key: value for key, value in outcome.items() if value}

    def on_registered(failure: Mq9Error | None, mailbox: str) -> None:
        instances = broker.registry.instances.summary(body)
        lease = lease_fields(request, body, client)
        if failure is not None:
            request.fail(failure)
            return
        broker.counters.agents_registered += 1
        replacement.finish({"error": "", "mailbox": mailbox, **fields, **instances, **lease})

    def stage() -> None:
        with request.partition.durable.commit.atomic():
            mailbox = broker.agents.register(payload, on_registered, client)
            request.record(success(mailbox=mailbox, **fields))

    def register(failure: Mq9Error | None) -> None:
        try:
            if failure is not None:
                raise failure
            request.partition.check_open()
            stage()
        except Mq9Error as raised:
            request.fail(raised)

    request.partition.mailboxes.quotas.note(request.account)
    client = registrant_of(request)._replace(
        signing_keys=result.proofs,
        may_overdraw=_may_overdraw(request, body),
        is_temporary=is_temporary(request),
    )
    if not (broker.is_writable or client.may_overdraw):
        raise request.partition.durable.refuse()
    hold, audit = broker.registry.obstacle(body, client), request.partition.audit
    resume = register if audit is None else audit.bind(register)

    def on_checked(refusal: Mq9Error | None) -> None:
        if refusal is None and hold is not None:
            release_if_unused(broker, hold, resume)
        else:
            resume(refusal)

    if hold is None and not replacement.is_declared:
        stage()
    else:
        replacement.check(on_checked)
