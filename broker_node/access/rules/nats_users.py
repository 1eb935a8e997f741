"""Converts the users and permissions of a nats-server to lines of an access document.

There is a note for everything that an access document cannot express. If in doubt, a user may do
less than before.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import Any, Final, NamedTuple

from broker_node.access.rules import nkeys
from broker_node.access.rules.grants import parse_grant
from broker_node.access.rules.nats_config import Map
from broker_node.access.rules.passwords import hash_password
from broker_node.access.rules.principal import is_name
from mq9.errors import Mq9Error, error

GLOBAL: Final = "$G"  # the account of users that have none
_OF_ACCOUNTS: Final = ("imports", "exports", "mappings", "maps", "limits")
_OF_USERS: Final = ("allowed_connection_types", "connection_types", "clients", "proxy_required")
_HASHES: Final = ("$2a$", "$2b$", "$2y$")
_BROKER_SUBJECTS: Final = ("$JS.", "$SYS.", "$KV.", "$O.", "$mq9.")
_DIRECTIONS: Final = {
    "publish": ("publish", "pub", "import"),
    "subscribe": ("subscribe", "sub", "export"),
}


class Converted(NamedTuple):
    """The lines of an access document, and what they do not express."""

    lines: list[str]
    notes: list[str]


def convert(config: Map, account: str = "") -> Converted:
    """The users of one account, or of a configuration without accounts.

    Raises INVALID_REQUEST if there are several accounts, because their users do not see each
    other's messages.
    """
    settings = _lower(config)
    accounts = {name: found for name, found in _accounts(settings) if account in ("", name)}
    if not accounts:
        raise error(
            "INVALID_REQUEST", reason="the configuration contains no users, or not this account"
        )
    if len(accounts) > 1:
        reason = f"mq9 has no accounts, so convert one for each server with --account; accounts with users: {', '.join(accounts)}"
        raise error("INVALID_REQUEST", reason=reason)
    ((name, found),) = accounts.items()
    converted = Converted([], list(_missing(settings)))
    converted.notes.extend(
        f"account {name}: mq9 has no {each}" for each in _OF_ACCOUNTS if each in found
    )
    by_certificate = _is_on(_lower(settings.get("tls")).get("verify_and_map"))
    for user in found["users"]:
        _add_user(
            _lower(user), found.get("default_permissions"), converted, by_certificate=by_certificate
        )
    return converted


def _accounts(settings: Map) -> Iterator[tuple[str, Map]]:
    """Yield the name and settings of each account that has users.

    The system account is skipped: it serves monitoring, which needs no users in mq9.
    """
    authorization = _lower(settings.get("authorization"))
    users = authorization.get("users") or (
        [authorization] if _first(authorization, "user", "username") else []
    )
    if users:
        default = _first(authorization, "default_permissions", "default_permission", "permissions")
        yield GLOBAL, {"users": users, "default_permissions": default}
    accounts = settings.get("accounts")
    for name, content in accounts.items() if isinstance(accounts, dict) else ():
        account = _lower(content)
        if account.get("users") and name not in (
            "$SYS",
            _first(settings, "system_account", "system"),
        ):
            yield name, account


def _missing(settings: Map) -> Iterator[str]:
    """Yield a note for each server-wide setting that an access document cannot express."""
    authorization = _lower(settings.get("authorization"))
    if "token" in authorization:
        yield "token: start the server with MQ9_TOKEN; clients with this token may do everything"
    if _first(authorization, "auth_callout", "auth_hook"):
        yield "auth_callout: mq9 does not ask another program; it can verify OAuth access tokens"
    if "no_auth_user" in settings:
        yield f"no_auth_user: clients without credentials cannot connect as {settings['no_auth_user']}"
    if _first(settings, "operator", "operators", "trusted_keys", "resolver"):
        yield "operator: add the users of JWTs yourself, with `mq9 user add NAME --nkey U...` and grants"


def _add_user(user: Map, default: Any, converted: Converted, *, by_certificate: bool) -> None:
    nkey, password = user.get("nkey"), str(_first(user, "pass", "password") or "")
    name = str(_first(user, "user", "username") or nkey or "")
    if nkey and nkeys.public_key(nkey) is None:
        converted.notes.append(f"user {name}: this is no public key of a user")
        return
    if nkey:
        name = name[:12]  # the grants need a short name
    if not is_name(name):
        converted.notes.append(f"user {name}: mq9 does not allow this name")
        return
    if password.startswith(_HASHES):
        converted.notes.append(
            f"user {name}: its password is only known as a hash; set a new one with `mq9 user add`"
        )
    elif nkey:
        converted.lines.append(f"user {name} nkey={nkey}")
    elif password:
        converted.lines.append(f"user {name} password={hash_password(password)}")
    elif by_certificate:
        converted.lines.append(f"user {name} certificate={name}")
    else:
        converted.notes.append(f"user {name}: there is no password")
    converted.notes.extend(f"user {name}: mq9 has no {each}" for each in _OF_USERS if each in user)
    own = _first(user, "permissions", "permission", "authorization")
    _add_grants(name, own if own is not None else default, converted)


def _add_grants(name: str, permissions: Any, converted: Converted) -> None:
    for line, note in _grants(name, _lower(permissions)):
        if note:
            converted.notes.append(note)
        try:
            if line:
                converted.lines.append(str(parse_grant(line)))
        except Mq9Error as failure:
            converted.notes.append(f"{line}: {failure.text}")


def _grants(name: str, permissions: Map) -> Iterator[tuple[str, str]]:
    """Yield (grant, note) pairs for the permissions of a user.

    The note says what the grant does not express. Either part can be empty.
    """
    responses = _first(permissions, "allow_responses", "publish_allow_responses")
    can_respond = isinstance(responses, dict) or _is_on(responses)
    for operation, keys in _DIRECTIONS.items():
        found = _first(permissions, *keys)
        rules = _lower(found) if isinstance(found, dict) else {"allow": found}
        allowed, denied = _subjects(rules.get("allow")), _subjects(rules.get("deny"))
        if operation == "publish" and can_respond:
            allowed.append("_INBOX.>")
            yield (
                "",
                f"user {name}: `allow_responses` becomes the permission to publish to all reply subjects (_INBOX.>)",
            )
        for effect, subject in chain(
            (("may", each) for each in allowed or [">"]), (("never", each) for each in denied)
        ):
            where, _, queue = subject.partition(" ")
            rule = f"{name} {effect} {operation} {where}"
            if subject.startswith(_BROKER_SUBJECTS):
                yield (
                    "",
                    f"{rule}: the subject has no meaning in mq9; see docs/run/access.md for the grants of mailboxes",
                )
            elif queue and effect == "may":
                yield (
                    "",
                    f"{rule}: mq9 has no permissions for single queue groups ({queue.strip()})",
                )
            else:
                yield (
                    rule,
                    f"{rule}: this applies to all queue groups, not only to {queue.strip()}"
                    if queue
                    else "",
                )


def _subjects(value: Any) -> list[str]:
    return (
        [str(each) for each in value] if isinstance(value, list) else [str(value)] if value else []
    )


def _lower(content: Any) -> Map:
    return (
        {key.lower(): value for key, value in content.items()}
        if isinstance(content, Mapping)
        else {}
    )


def _first(content: Map, *names: str) -> Any:
    """The value of the first of these names that exists; they mean the same."""
    return next((content[name] for name in names if name in content), None)


def _is_on(value: Any) -> bool:
    return isinstance(value, str) and value.lower() in ("true", "yes", "on")
