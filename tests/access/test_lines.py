"""The reader of the access document: each kind of line means the same with a comment as without one."""

import json

import pytest
from jwt.algorithms import ECAlgorithm

from broker_node.access.rules.policy import Policy, describe_change
from mq9.access.lines import read_line
from mq9.access.public_keys import source_of
from mq9.errors import Mq9Error
from tests.cards.signed_card import KEY

JWK = {**ECAlgorithm.to_jwk(KEY.public_key(), as_dict=True), "kid": 'key " # 1'}
LINES = {
    f"user anna groups=eu key={'a' * 16}:{'a' * 64}": "user",
    "user gate certificate=gate.example": "user",
    "user room certificate=CN=Room # 5,O=Acme": "user",
    "user desk certificate=CN=Desk #5": "user",
    "limit anna connections=1": "limit",
    "anna may send, receive orders.> until=2030-01-01": "grant",
    "anna may publish , subscribe #general": "grant",
    "anna never subscribe #": "grant",
    "trust may send jobs": "grant",
    "tenant never send jobs": "grant",
    "check may card=tag": "check",
    "check #general card=reject unless=anna": "check",
    "pattern staff EMP-[0-9]{6}": "pattern",
    "pattern order Order #[0-9]+": "pattern",
    "pattern ticket Ticket # [0-9]+": "pattern",
    "pattern sign (a # b)": "pattern",
    "pattern color #[0-9a-f]{6}": "pattern",
    f"trust bank {source_of(KEY.public_key())}#key from=anna": "trust",
    f"trust shop {json.dumps(JWK)}": "trust",
    "require pay.> signed by bank": "require",
    "require shop.> signed": "require",
    "tenant acme": "tenant",
    "tenant may": "tenant",
}


@pytest.mark.parametrize(
    "comment",
    ["", " # and never by partner (see #12)", "\t# from=bob [x] {y}", "  # 100 * 2 = 200"],
)
def test_comment_is_no_part_of_a_line(comment: str) -> None:
    for text, kind in LINES.items():
        assert read_line(f"  {text}{comment} ")[:2] == (kind, text)
    policy = Policy("".join(f"{text}{comment}\r\n" for text in LINES))
    assert [line.signers for line in policy.signers.requirements] == [{"bank"}, set()]
    assert [line.presenters for line in policy.signers.trusted] == [{"anna"}, {"anyone"}]
    assert policy.tenants == {"acme", "may"}
    assert describe_change("\n".join(LINES), policy.text) == ""


@pytest.mark.parametrize(
    "rest", [" // never by partner", "; partner", "# partner", " and partner", ", not partner"]
)
def test_words_after_the_signers_are_no_signers(rest: str) -> None:
    policy = Policy(f"\nrequire pay.> signed by bank{rest}")
    assert policy.signers.unmet(["pay.eu"], ("partner",))
    policy.check_new_lines(policy.text)  # a stored line does not prevent other changes
    with pytest.raises(Mq9Error, match=r"line 2: .* is no name"):
        policy.check_new_lines("")


def test_key_set_in_a_new_line_gives_all_its_keys_or_an_error() -> None:
    Policy(f"trust a {json.dumps({'keys': [JWK, {**JWK, 'use': 'enc'}]})}").check_new_lines("")
    with pytest.raises(Mq9Error, match="line 1: key 2: this is no key"):
        Policy(f"trust a {json.dumps({'keys': [JWK, {**JWK, 'x': 'AA'}]})}").check_new_lines("")


def test_wrong_tenant_line_names_the_rule_for_names() -> None:
    with pytest.raises(Mq9Error, match="line 1: the name of a tenant"):
        Policy("tenant Acme! # new")
