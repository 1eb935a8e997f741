"""Reads the user and its groups from the claims of a verified access token. No IO.

Providers write the groups as a list or as a text, at the top of the token or inside an object. A
text is one group, because AD FS and others write a list with one element that way: a member of
"Former admins" must not become a member of "admins". Only `scope` and `scp` are defined as words.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import jwt

from broker_node.access.rules.principal import UNKNOWN_GROUPS, WORD_PREFIX, Principal, is_name
from mq9.access.tenants import GROUP_PREFIX
from mq9.common.config.settings import Settings

_CLAIMS_OF_WORDS: Final = ("scope", "scp")  # RFC 8693, 4.2; Entra ID and Okta
_SPLIT_OPTION: Final = "--oauth-split-groups"
_SHOWN_CHARS_MAX: Final = 200


class Subject(NamedTuple):
    """The user in a token."""

    principal: Principal
    note: str = ""  # Why the user may lack a group that the operator expects.


def shown(value: object) -> str:
    """Return a value of a token for the log: short, and without line breaks."""
    return repr(value)[:_SHOWN_CHARS_MAX]


def check_audience(claims: Mapping[str, Any], audience: str) -> None:
    """Raise InvalidAudienceError unless the token is meant for this audience.

    The access tokens of Amazon Cognito have no `aud`, and name their application in `client_id`.
    """
    name = "aud" if "aud" in claims else "client_id"
    named = claims.get(name)
    if named is None:
        raise jwt.InvalidAudienceError("it has neither `aud` nor `client_id`")
    is_listed = name == "aud" and isinstance(named, list) and audience in named
    if named != audience and not is_listed:
        raise jwt.InvalidAudienceError(
            f"its `{name}` is {shown(named)}, but --oauth-audience is {audience!r}"
        )


def subject_of(claims: Mapping[str, Any], settings: Settings) -> Subject:
    """Return the user in these claims. Raises InvalidTokenError with the reason."""
    name = _find(claims, settings.oauth_name_claim)
    if name is None:
        raise jwt.InvalidTokenError(_missing(claims, settings.oauth_name_claim, "name"))
    if not (isinstance(name, str) and is_name(name)):
        raise jwt.InvalidTokenError(
            f"its `{settings.oauth_name_claim}` is {shown(name)}, which is no name for a user"
        )
    if proof := _lacking_proof(claims, settings.oauth_name_claim, name):
        raise jwt.InvalidTokenError(
            f"its `{settings.oauth_name_claim}` is {shown(name)}, which the provider has not "
            f"verified, as its `{proof}` says"
        )
    groups, note = _groups_of(claims, settings)
    if _omits_groups(claims, settings.oauth_groups_claim):
        groups = [*groups, UNKNOWN_GROUPS]
        note = (
            f"it only links to its `{settings.oauth_groups_claim}`: let the provider put fewer "
            "groups into the token"
        )
    return Subject(Principal(name, frozenset(groups)), note)


def names_groups_of_user(settings: Settings) -> bool:
    """Whether each token has all groups of its user. Scopes are those that its client asked for."""
    return settings.oauth_groups_claim not in ("", *_CLAIMS_OF_WORDS)


def _lacking_proof(claims: Mapping[str, Any], claim: str, name: str) -> str:
    """Return the claim which says that the user has only entered this name; empty if none does.

    A provider that sends no such claim leaves the choice of a safe claim to the operator.
    """
    if claim == "sub":  # The provider chooses it.
        return ""
    proofs = [f"{claim}_verified"]  # OpenID Connect Core, 5.1: `email` and `phone_number`
    # Other claims can be copies of the address. The second proof is that of Entra ID.
    if str(claims.get("email", "")).casefold() == name.casefold():
        proofs += ["email_verified", "xms_edov"]
    for proof in proofs:
        value = _find(claims, proof)
        # Some providers, such as Cognito, write it as a text.
        if value is not None and str(value).lower() not in ("true", "1"):
            return proof
    return ""


def _omits_groups(claims: Mapping[str, Any], claim: str) -> bool:
    """Whether the token says that its user has groups which it does not list.

    See OpenID Connect Core, 5.6.2. Entra ID does this for a user with more than 200 groups, and
    writes `hasgroups` where a token must fit into a URL.
    """
    elsewhere = claims.get("_claim_names")
    if isinstance(elsewhere, dict) and any(
        claim == each or claim.startswith(f"{each}.") for each in elsewhere
    ):
        return True
    has_groups = str(claims.get("hasgroups")).lower() == "true"
    return claim == "groups" and has_groups and claim not in claims


def _groups_of(claims: Mapping[str, Any], settings: Settings) -> tuple[list[str], str]:
    """Return the groups in the claims, and the note of their `Subject`."""
    claim = settings.oauth_groups_claim
    if not claim:
        return [], ""
    value = _find(claims, claim)
    if value is None:
        return [], _missing(claims, claim, "groups")
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        return value, ""
    if not isinstance(value, str):
        raise jwt.InvalidTokenError(f"its `{claim}` is neither a text nor a list of texts")
    words = value.split()
    if len(words) < 2 or claim in _CLAIMS_OF_WORDS or settings.oauth_split_groups:
        return words, ""
    note = f"its `{claim}` is a text with spaces, which is one group unless {_SPLIT_OPTION} is set"
    # Outside its tenant, the user would get the grants of `anyone`.
    if any(word.startswith(GROUP_PREFIX) for word in words):
        raise jwt.InvalidTokenError(f"{note}, and one of its words names a tenant")
    return [value.strip(), *(WORD_PREFIX + word for word in words)], note


def _find(claims: Mapping[str, Any], path: str) -> Any:
    """Return the claim with this name or path, such as `realm_access.roles`; None if it is missing.

    Names can contain dots too, as URLs do. So the longest literal name wins at each level.
    """
    if path in claims:
        return claims[path]
    name = path
    while "." in name:
        name = name.rpartition(".")[0]
        inner = claims.get(name)
        if isinstance(inner, dict):
            return _find(inner, path.removeprefix(f"{name}."))
    return None


def _missing(claims: Mapping[str, Any], claim: str, role: str) -> str:
    """Return why the claim of --oauth-name-claim or --oauth-groups-claim is missing."""
    return f"it has no `{claim}` (--oauth-{role}-claim), only {shown(sorted(claims))}"
