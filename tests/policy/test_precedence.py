"""For each kind, the most specific line that names it counts."""

import pytest

from broker_node.policy.checks import Action, Check, Checks
from mq9.common.config.limits import POLICY_SEARCH_BYTES_MAX
from mq9.common.config.peers import ClusterNames

TEXT = b"My card is 4111 1111 1111 1111, my address anna@example.org"
LONG = b" " * (POLICY_SEARCH_BYTES_MAX + 1)


def check_for(lines: str, address: bytes = b"hr.in", user: str = "eve") -> Check | None:
    checks = Checks([f"check {line}" for line in lines.split("; ")])
    return next(checks.lines_for([address], {user}), None)


def actions(lines: str, payload: bytes = TEXT, user: str = "eve") -> str:
    check = check_for(lines, user=user)
    findings = check.find(b"", payload) if check is not None else []
    return " ".join(sorted(f"{each.kind}={each.action}" for each in findings))


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("> card=reject; hr.> email=tag", "card=reject email=tag"),
        ("> card=reject email=reject; hr.> email=tag; hr.in phone=tag", "card=reject email=tag"),
        ("> card=reject email=tag; hr.> card=allow", "email=tag"),
        ("> card=reject; hr.> card=allow; hr.in card=tag", "card=tag"),
        ("> card=reject; hr.>", ""),
        ("> card=reject; hr.>; hr.in email=tag", "email=tag"),
        ("> card=reject; hr.> email=reject unless=eve", "card=reject"),
        ("> card=reject; hr.> card=tag unless=eve", ""),
        ("> card=reject unless=eve; hr.> email=tag", "email=tag"),
        ("> card=reject; hr.> unless=eve", ""),
        ("> card=reject; hr.> unless=anna", "card=reject"),
    ],
)
def test_each_kind_has_its_most_specific_line(lines: str, expected: str) -> None:
    assert actions(lines) == expected


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("> card=reject; hr.> email=tag", "reject"),
        ("> card=reject; hr.> partial=tag", "tag"),
        ("> card=reject partial=tag; hr.> email=reject", "reject"),
        ("> card=reject partial=tag; hr.> email=tag", "tag"),
        ("> partial=reject; hr.> email=tag", "reject"),
        ("> card=tag; hr.> partial=reject unless=eve", "tag"),
    ],
)
def test_general_partial_weakens_no_specific_rule(lines: str, expected: str) -> None:
    assert actions(lines, LONG) == f"partial={expected}"


def test_finding_goes_to_the_quarantine_of_its_line() -> None:
    check = check_for("> card=quarantine into=cards; hr.> email=quarantine into=mail")
    assert check is not None
    found = {each.kind: each.line.into for each in check.find(b"", TEXT)}
    assert found == {"card": b"cards", "email": b"mail"}


@pytest.mark.parametrize(
    ("lines", "guard", "sealed"),
    [
        ("> guard=shield; hr.> email=tag", "shield", Action.REJECT),
        ("> guard=shield; hr.> guard=other sealed=tag", "other", Action.TAG),
        ("> sealed=tag; hr.> guard=shield", "shield", Action.REJECT),
        ("> guard=shield; hr.> sealed=allow", "shield", None),
        ("> guard=shield; hr.> guard=$none", None, None),
    ],
)
def test_guard_is_inherited_like_a_kind(lines: str, guard: str | None, sealed: Action) -> None:
    check = check_for(lines)
    assert check is not None
    assert (check.guard and check.guard.name, check.actions.get("sealed")) == (guard, sealed)


def test_peers_and_agents_inherit_from_local_lines() -> None:
    lines = ["check > card=reject", "check $peers.eu.> email=tag", "check $agents.> iban=tag"]
    checks = Checks(lines)
    checks.names = ClusterNames(b"us", frozenset([b"eu"]))
    remote, [agent] = checks.line_for(b"orders@eu"), checks.lines_for_agent(b"bot")
    assert remote is not None
    assert (set(remote.actions), set(agent.actions)) == ({"card", "email"}, {"card", "iban"})


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("> injection=quarantine into=review; hr.> email=tag", []),
        ("> injection=tag; hr.> injection=quarantine into=review", [Action.QUARANTINE]),
        ("> email=tag; hr.> injection=quarantine unchecked=tag into=review", [Action.TAG]),
    ],
)
def test_passed_on_message_needs_an_earlier_score(lines: str, expected: list[Action]) -> None:
    checks = Checks([f"check {line}" for line in lines.split("; ")])
    check = checks.line_for(b"hr.in")
    assert check is not None
    findings = check.find_without_model(checks.line_for(b"other"))
    assert [each.action for each in findings] == expected
