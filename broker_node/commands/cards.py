"""Checks what an agent publishes in AGENT.REGISTER and AGENT.REPORT.

The addresses in its card must be usable, and its texts must pass the content policy. A card cannot
wait for a review, so the action `quarantine` rejects it. The action `tag` adds the field
`policy_tags`.
"""

from typing import Any, Final

import msgspec

from broker_node.access.model_queue import InjectionQuestion
from broker_node.commands.request import Request
from broker_node.mailbox.writing.screening import (
    ask_model,
    grantees_of,
    record,
    rejection,
    run_check,
)
from broker_node.policy.checks import INJECTION, Action, Check, Finding, summary
from broker_node.registry.flatten import STRINGS_MAX, cards_of, parse_object
from broker_node.registry.requests import RESTRICTED, AgentBody, parse_agent
from mq9.cards.addresses import check_urls
from mq9.common.config.limits import CARD_TEXTS_SCORED_MAX, INJECTION_CHARS_MAX

_A2A_FIELDS: Final = frozenset(
    ("protocolVersion", "supportedInterfaces", "preferredTransport", "defaultInputModes", "skills")
)
_INSTANCE_CHARS: Final = 16
# Consecutive texts for the model overlap, so that each sentence is complete in one of them.
_OVERLAP_CHARS: Final = 200


def check_addresses(fields: dict[str, Any]) -> None:
    """Raise INVALID_REQUEST if an endpoint in an A2A card cannot work.

    Other objects are not checked, because their `url` can mean anything.
    """
    for card in (fields, *cards_of(fields)):
        if card is fields.get("agent_card") or not _A2A_FIELDS.isdisjoint(card):
            check_urls(card)


def screened(request: Request, *, is_report: bool = False) -> bytes:
    """Return the payload of the request, with the tags of the content policy.

    Raises POLICY_VIOLATION, or NotLoaded until the model has read the texts.
    """
    checks = request.broker.access.checks
    if checks is None:
        return request.payload
    body = parse_agent(request.payload)
    place = "the report" if is_report else "the card"
    # A report without a name can be for any agent that has this mailbox.
    lines = checks.lines_for_agent(body.name.encode(), is_any=is_report and not body.has_name)
    grantees = grantees_of(request.author)
    lines = list(filter(None, [check.for_user(grantees) for check in lines]))
    fields = _screened_fields(body, is_report=is_report)
    findings = _findings(request, lines, fields, place)
    if rejected := [each for each in findings if each.action is not Action.TAG]:
        raise rejection(request, rejected)
    if not findings:
        return request.payload
    record(request, findings)
    tags = [f"policy:{kind}" for kind in summary(findings)]
    return msgspec.json.encode({**msgspec.json.decode(request.payload), "policy_tags": tags})


def _screened_fields(body: AgentBody, *, is_report: bool) -> dict[str, Any]:
    """Return what the content policy reads: the restricted fields too, but not the owner token."""
    fields = {**body.fields, RESTRICTED: msgspec.json.decode(body.restricted or b"{}")}
    instance = fields.get("instance")
    if isinstance(instance, str) and len(instance) == _INSTANCE_CHARS:
        # The random id of a client can look like the number of a credit card.
        del fields["instance"]
    if is_report:
        # The name has passed at the registration, and a heartbeat must not wait for the model.
        fields.pop("name", None)
    return fields


def _findings(
    request: Request, lines: list[Check], fields: dict[str, Any], place: str
) -> list[Finding]:
    """Return the findings of the patterns, and of the slow model unless a pattern rejects."""
    text = msgspec.json.encode(fields) if lines else b""
    findings = run_check(
        request,
        request.argument,
        lambda read: [each for check in lines for each in check.find_in_text(text, place, read)],
    )
    if any(each.action is not Action.TAG for each in findings):
        return findings
    for_model = [check for check in lines if INJECTION in check.actions]
    return findings + _model_findings(request, for_model, fields, place)


def _model_findings(
    request: Request, lines: list[Check], fields: dict[str, Any], place: str
) -> list[Finding]:
    """Return the findings of the model that detects prompt injection."""
    if not lines:
        return []
    prose, is_complete = _prose(fields)
    starts = range(0, len(prose), INJECTION_CHARS_MAX - _OVERLAP_CHARS)
    texts = [prose[start : start + INJECTION_CHARS_MAX] for start in starts[:CARD_TEXTS_SCORED_MAX]]
    verdicts = ask_model(request, list(map(InjectionQuestion, texts))).values() if texts else ()
    if any(verdicts):
        return [finding for check in lines for finding in check.found(INJECTION, place)]
    unread = [finding for check in lines for finding in check.unchecked([INJECTION], place)]
    if not is_complete or len(texts) < len(starts):
        # The card is too long, so its sender must not be told to wait for the model.
        return [finding._replace(unread_by="") for finding in unread]
    return unread if None in verdicts else []


def _prose(fields: dict[str, Any]) -> tuple[str, bool]:
    """Return the prose in the fields as one text, and whether that is all of it.

    Prose is a string with several words, or with characters beyond ASCII. The search includes the
    schemas of tools, and strings that contain JSON.
    """
    texts: dict[str, None] = {}  # This is a set that keeps its order.
    stack: list[object] = [fields]
    for _ in range(STRINGS_MAX):
        if not stack:
            break
        value = stack.pop()
        if isinstance(value, str):
            value = parse_object(value) or value
        if isinstance(value, (dict, list)):
            stack.extend(reversed(value.values() if isinstance(value, dict) else value))
        elif isinstance(value, str) and (len(value.split(None, 1)) > 1 or not value.isascii()):
            texts[value] = None
    return "\n".join(texts), not stack
