"""The addresses in a card: which mailboxes it names, and whether its URLs can work.

Nothing here uses the network.
"""

import re
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlsplit

from mq9.errors import RequestError, error
from mq9.protocol.address import check_public_address, public_address
from mq9.protocol.agent_names import address_of, hashed_address

_MQ9: Final = "mq9://"
_INTERFACES: Final = (
    "supportedInterfaces",
    "supported_interfaces",
    "additionalInterfaces",
    "additional_interfaces",
)
ENDPOINTS: Final = ("url", *_INTERFACES)  # the fields of a card
_NEED_A_HOST: Final = frozenset(
    ("http", "https", "ws", "wss", "grpc", "grpcs", "mqtt", "mqtts", "nats")
)
# these characters are those of placeholders
_is_host: Final = re.compile(r"[^\s<>{}$\\\"|^*]+").fullmatch
_MQTT_AGENT: Final = re.compile(
    r"(?:mqtts?://[^/]++(?:/[^/]++)*|wss?://.*a2a/v1/\w++)/([^/]++)/([^/]++)/([^/]++)"
)
_URL_CHARS_MAX: Final = 2048  # that are read: the host is at the beginning
_INTERFACES_MAX: Final = 64  # that are read of one list; cards have up to four


def names_of(card: dict[str, Any]) -> list[str]:
    """The names that a card gives its agent.

    These are its name, and `ORG.UNIT.AGENT` for each URL of A2A over MQTT that ends with these
    three parts.
    """
    found = (_MQTT_AGENT.fullmatch(url) for _, url in _urls(card) if len(url) <= _URL_CHARS_MAX)
    return [str(card.get("name") or ""), *(".".join(each.groups()) for each in found if each)]


def mailboxes_of(card: dict[str, Any], name: str) -> set[str]:
    """The mailboxes that the card names.

    If there are none, those that the name of the agent leads to.
    """
    named = {_mailbox_in(url) for _, url in _urls(card) if url.startswith(_MQ9)}
    if isinstance(own := card.get("mailbox"), str):
        named.add(_mailbox_in(own))
    return named - {""} or {name, address_of(name), hashed_address(name)}


def endpoints_of(card: dict[str, Any]) -> set[str]:
    """Return the absolute URLs at which the card's agent takes requests."""
    return {url.rstrip("/") for _, url in _urls(card) if "://" in url}


def check_urls(card: dict[str, Any]) -> None:
    """Raise INVALID_REQUEST if no client could use an endpoint of this card.

    Unknown schemes and relative URLs pass.
    """
    for field, url in _urls(card):
        if problem := _problem(url[:_URL_CHARS_MAX]):
            raise error("INVALID_REQUEST", reason=f"{field} of the card cannot work: {problem}")


def _urls(card: dict[str, Any]) -> Iterator[tuple[str, str]]:
    places: dict[str, object] = {"url": card}
    for key in _INTERFACES:
        if isinstance(interfaces := card.get(key), list):
            places |= {
                f"{key}[{number}].url": each
                for number, each in enumerate(interfaces[:_INTERFACES_MAX])
            }
    for field, place in places.items():
        if isinstance(place, dict) and isinstance(url := place.get("url"), str) and url.strip():
            yield field, url.strip()


def _mailbox_in(uri: str) -> str:
    return public_address(uri.removeprefix(_MQ9).partition("/")[2] if uri.startswith(_MQ9) else uri)


def _problem(url: str) -> str:
    """Return why a URL is unusable, or an empty string.

    The reason does not quote the URL, which can contain a password.
    """
    try:
        parts = urlsplit(url)
        if url.startswith(_MQ9) and (mailbox := _mailbox_in(url)):
            check_public_address(mailbox.partition("@")[0].encode())
        if parts.scheme in _NEED_A_HOST:
            # `grpc:50051` is a host
            is_valid = (_is_host(parts.hostname or "") and parts.port != 0) or parts.path.isdigit()
        else:
            is_valid = bool(
                parts.scheme or url.startswith("/") or (_is_host(url) and "://" not in url)
            )
    except RequestError:
        return "it does not end with the address of a mailbox"
    except ValueError:
        is_valid = False
    return (
        "" if is_valid else "it needs a valid host and port, as in https://agent.example:8443/a2a"
    )
