"""The groups in a token, as providers write them, and the lines that name them."""

import jwt
import pytest

from broker_node.access.rules.policy import Policy
from broker_node.access.rules.principal import UNKNOWN_GROUPS
from broker_node.access.token_claims import subject_of
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error

DOCUMENT = """
group:admins may send jobs
group:"Former admins" may send archive  # a comment
group:"CN=Room # 5,OU=Groups" may send rooms
group:"auditors" may send reports
anyone may send payroll
group:contractors never send payroll
limit group:"Former admins" connections=2
"""


def user(claims, claim="groups", **settings):
    settings = Settings(oauth_groups_claim=claim, **settings)
    return subject_of({"sub": "ana", **claims}, settings).principal


def permitted(principal):
    grants = Policy(DOCUMENT).grants
    return {
        where
        for where in ("jobs", "archive", "rooms", "reports", "payroll")
        if grants.decide(principal, "send", where.encode(), address="::1", now_ms=0).is_permitted
    }


@pytest.mark.parametrize(
    ("groups", "mailboxes"),
    [
        ("admins", {"jobs", "payroll"}),
        (" admins\n", {"jobs", "payroll"}),
        ("Former admins", {"archive", "payroll"}),
        (["Former admins"], {"archive", "payroll"}),
        (["CN=Room # 5,OU=Groups", "auditors"], {"rooms", "reports", "payroll"}),
        ("contractors admins", set()),
        (["Former contractors"], {"payroll"}),
        ("", {"payroll"}),
    ],
)
def test_text_is_one_group_but_never_lines_see_its_words(groups, mailboxes):
    assert permitted(user({"groups": groups})) == mailboxes


def test_scopes_are_split_and_other_claims_with_the_option():
    assert user({"scope": "a b"}, "scope").groups == {"a", "b"}
    assert user({"scp": "a b"}, "scp").groups == {"a", "b"}
    assert user({"groups": "a b"}, oauth_split_groups=True).groups == {"a", "b"}


def test_unsplit_text_takes_no_user_out_of_its_tenant():
    with pytest.raises(jwt.InvalidTokenError, match="--oauth-split-groups"):
        user({"groups": "tenant:acme workers"})


@pytest.mark.parametrize(
    ("claim", "claims", "groups"),
    [
        ("realm_access.roles", {"realm_access": {"roles": ["a"]}}, {"a"}),
        ("a.b", {"a.b": ["literal"], "a": {"b": ["nested"]}}, {"literal"}),
        ("access.my.app.roles", {"access": {"my.app": {"roles": ["a"]}}}, {"a"}),
        ("https://example.org/x.groups", {"https://example.org/x": {"groups": "a"}}, {"a"}),
        ("a.b", {"a": ["b"]}, set()),
    ],
)
def test_nested_claims(claim, claims, groups):
    assert user(claims, claim).groups == groups


def test_note_says_why_the_groups_are_missing():
    settings = Settings(oauth_groups_claim="groups")
    assert "only ['roles', 'sub']" in subject_of({"sub": "a", "roles": []}, settings).note
    overage = {"sub": "a", "_claim_names": {"groups": "src1"}}
    assert "fewer groups" in subject_of(overage, settings).note


@pytest.mark.parametrize(
    ("claim", "claims", "is_unknown"),
    [
        ("groups", {"_claim_names": {"groups": "src1"}}, True),
        ("groups", {"_claim_names": {"groups": "src1"}, "groups": ["some"]}, True),
        ("groups", {"hasgroups": True}, True),
        ("access.roles", {"_claim_names": {"access": "src1"}}, True),
        ("roles", {"_claim_names": {"groups": "src1"}, "hasgroups": True, "roles": []}, False),
        ("", {"_claim_names": {"groups": "src1"}}, False),
        ("groups", {}, False),
    ],
)
def test_token_that_omits_groups(claim, claims, is_unknown):
    assert (UNKNOWN_GROUPS in user(claims, claim).groups) == is_unknown


@pytest.mark.parametrize(
    ("claim", "claims"),
    [
        ("email", {"email_verified": False}),
        ("email", {"email_verified": "false"}),
        ("email", {"xms_edov": False}),
        ("preferred_username", {"preferred_username": "Ana@example.org", "email_verified": False}),
        ("phone_number", {"phone_number": "+15550100", "phone_number_verified": False}),
        ("user.email", {"user": {"email": "bo@example.org", "email_verified": False}}),
    ],
)
def test_unverified_name_is_refused(claim, claims):
    with pytest.raises(jwt.InvalidTokenError, match="has not verified"):
        user({"email": "ana@example.org", **claims}, oauth_name_claim=claim)


@pytest.mark.parametrize(
    ("claim", "claims"),
    [
        ("email", {}),
        ("email", {"email_verified": True}),
        ("email", {"email_verified": "true"}),
        ("sub", {"email_verified": False}),
        ("preferred_username", {"preferred_username": "ana", "email_verified": False}),
    ],
)
def test_name_that_no_claim_doubts_is_accepted(claim, claims):
    assert user({"email": "ana@example.org", **claims}, oauth_name_claim=claim).name.startswith(
        "ana"
    )


def test_quotas_and_checks_name_a_group_with_a_space():
    member = user({"groups": "Former admins"})
    assert Policy(DOCUMENT).quotas.of(member).connections == 2
    checks = Policy('check hr.> card=reject unless=bob,group:"Former admins"').checks
    assert not list(checks.lines_for((b"hr.in",), member.grantees))
    assert list(checks.lines_for((b"hr.in",), user({"groups": "admins"}).grantees))


def test_missing_quotes_are_explained():
    with pytest.raises(Mq9Error, match='group:"Former admins"'):
        Policy("group:Former admins may send jobs")


def test_quotes_of_earlier_documents_keep_their_meaning():
    policy = Policy(f'user bob groups="ops" key={"0" * 16}:{"0" * 64}\ngroup:"ops" may send jobs')
    (bob,) = policy.identities.users()
    assert policy.grants.decide(bob, "send", b"jobs", address="::1", now_ms=0).is_permitted
