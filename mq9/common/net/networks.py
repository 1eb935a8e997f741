"""Where HTTP requests may go whose URL a client has chosen.

These are webhooks, push notifications of A2A, and imports of agents. No IO.

Such a client must not reach what only the server can reach: its own machine, its private network,
or the credentials that a cloud offers at a link-local address. `http_post.py` applies `is_allowed`
to each address to which it connects.
"""

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final
from urllib.parse import urlsplit

from mq9.common.config.limits import WEBHOOK_URL_CHARS_MAX
from mq9.errors import Mq9Error, error

Networks = Sequence[IPv4Network | IPv6Network]

# From the special-purpose registries of IANA. The property `is_global` differs between releases of
# Python.
_SPECIAL: Final = tuple(
    map(
        ip_network,
        (
            "0.0.0.0/8",
            "10.0.0.0/8",
            "100.64.0.0/10",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "172.16.0.0/12",
            "192.0.0.0/24",
            "192.0.2.0/24",
            "192.88.99.0/24",
            "192.168.0.0/16",
            "198.18.0.0/15",
            "198.51.100.0/24",
            "203.0.113.0/24",
            "224.0.0.0/3",
            "168.63.129.16/32",  # not in the registries: in Azure, it is the host of each virtual machine
            "2001::/23",
            "2001:db8::/32",
            "2002::/16",
            "3fff::/20",
        ),
    )
)
_GLOBAL_UNICAST: Final = IPv6Network("2000::/3")
# the last 32 bits are the real destination
_WITH_IPV4: Final = (IPv6Network("::ffff:0:0/96"), IPv6Network("64:ff9b::/96"))
_LOCALHOST: Final = ("127.0.0.1", "::1")


def parse_networks(text: str, flag: str) -> Networks:
    """The networks in a comma-separated setting, such as `10.0.0.0/8,127.0.0.1`.

    Raises INVALID_REQUEST, which names `flag`.
    """
    networks = []
    for item in text.replace(",", " ").split():
        try:
            networks += [
                ip_network(each, strict=False)
                for each in (_LOCALHOST if item.lower() == "localhost" else (item,))
            ]
        except ValueError:
            reason = (
                f"{flag} must contain IP addresses or networks such as 10.0.0.0/8, not {item!r}"
            )
            raise error("INVALID_REQUEST", reason=reason) from None
    return networks


def is_allowed(address: str, allowed: Networks) -> bool:
    """Whether an IP address is public, or in one of the `allowed` networks.

    False for other texts.
    """
    try:
        ip = ip_address(address)
    except ValueError:
        return False
    if any(ip in network for network in _WITH_IPV4):
        ip = IPv4Address(int(ip) & 0xFFFF_FFFF)
    if any(ip in network for network in allowed):
        return True
    return not any(ip in network for network in _SPECIAL) and (
        not isinstance(ip, IPv6Address) or ip in _GLOBAL_UNICAST
    )


def check_url(url: str, allowed: Networks, flag: str) -> None:
    """Raise INVALID_REQUEST if no request to this URL can succeed.

    It resolves no name, so a request can still be refused.

    The error does not repeat the URL, which can contain a secret. `flag` is the setting with the
    `allowed` networks.
    """
    host = host_of(url)
    if host == "localhost" or host.endswith(".localhost"):
        addresses: Sequence[str] = _LOCALHOST
    elif ":" in host or host.rpartition(".")[2][:1].isdigit():
        # no top-level domain begins with a digit
        addresses = (host,)
        try:
            ip_address(host)
        except ValueError:
            raise _invalid("has an invalid IP address") from None
    else:
        return
    if not any(is_allowed(address, allowed) for address in addresses):
        raise _invalid(
            f"leads to {host}, which is not a public address; the operator can allow its network with {flag}"
        )


def host_of(url: str) -> str:
    """Return the host of an HTTP URL. Raises INVALID_REQUEST, without repeating the URL."""
    if len(url) > WEBHOOK_URL_CHARS_MAX:
        raise _invalid(f"has more than {WEBHOOK_URL_CHARS_MAX} characters")
    if not url.isprintable() or " " in url or "\\" in url:
        raise _invalid("contains a space, a backslash or a control character")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise _invalid("has an invalid host or port") from None
    if parts.scheme not in ("http", "https"):
        raise _invalid("must begin with https:// or http://")
    if "@" in parts.netloc:
        raise _invalid("must not contain a user or a password")
    host = (parts.hostname or "").rstrip(".")
    if not host or port == 0:
        raise _invalid("has an invalid host or port")
    return host


def _invalid(problem: str) -> Mq9Error:
    return error("INVALID_REQUEST", reason=f"url {problem}")
