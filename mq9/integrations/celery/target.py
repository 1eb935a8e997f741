"""What a URL of Celery and its options mean, and the names of the mailboxes and subjects.

mq9://[KEY@ or USER:PASSWORD@]HOST[:PORT][,HOST...][/NAMESPACE][?OPTION=VALUE&...]
"""

import hashlib
import math
import re
import ssl
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, cast
from urllib.parse import parse_qsl, unquote

from celery.exceptions import ImproperlyConfigured

from mq9.client.transport.connection import ConnectOptions
from mq9.client.transport.servers import server_list
from mq9.common.config.limits import ACK_WAIT_MS_MAX
from mq9.errors import Mq9Error

NAMESPACE: Final = "celery"
# with the namespace, the kind and a number, an address stays below 128 characters
NAME_CHARS_MAX: Final = 64
NAMESPACE_CHARS_MAX: Final = 32
HASH_CHARS: Final = 16

TLS_OPTIONS: Final = ("tls", "tls_ca", "tls_cert", "tls_key", "tls_hostname")
CONNECT_OPTIONS: Final = (
    "token",
    "token_file",
    "user",
    "password",
    "password_file",
    "credentials",
    "announced_servers",
    *TLS_OPTIONS,
)
DURATIONS: Final = ("timeout_s", "lease_s", "eta_in_worker_s")
OPTIONS: Final = (*CONNECT_OPTIONS, *DURATIONS, "priorities")
# The keys of `broker_use_ssl`. For Redis, they begin with `ssl_`.
SSL_OPTIONS: Final = {
    "ca_certs": "tls_ca",
    "certfile": "tls_cert",
    "keyfile": "tls_key",
    "server_hostname": "tls_hostname",
}

# PEM, a seed or an API key
_KEY_TEXT: Final = re.compile(r"\n|--- ?BEGIN|^\s*S[A-Z2-7]{57}|^mq9_[^./]{20,}$")
_WORD: Final = re.compile(r"[a-z0-9]+")


@dataclass(frozen=True, slots=True)
class Target:
    """The brokers, and how to use them. docs/connect/celery.md describes the options."""

    servers: tuple[str, ...]
    namespace: str
    connect: tuple[tuple[str, Any], ...] = field(repr=False)
    timeout_s: float
    lease_s: float = 60.0
    eta_in_worker_s: float = 60.0
    priorities: str = "rabbitmq"

    @property
    def connect_options(self) -> ConnectOptions:
        return cast("ConnectOptions", {"name": "mq9-celery", **dict(self.connect)})

    def name(self, kind: str, name: str) -> str:
        """The address or the subject for a name of Celery, which can be any text.

        Different names get different results.
        """
        words = _WORD.findall(name.lower())
        plain = ".".join(words)
        if not name or plain != name or len(name) > NAME_CHARS_MAX:
            plain = f"{plain[: NAME_CHARS_MAX - HASH_CHARS - 1]}.{digest(name)}".replace(
                "..", "."
            ).lstrip(".")
        return f"{self.namespace}.{kind}.{plain}"


def digest(text: str) -> str:
    """One token of a subject for any text."""
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:HASH_CHARS]


def read_target(
    urls: Iterable[str], options: Mapping[str, Any], timeout_s: float, use_ssl: object = None
) -> Target:
    """Build the `Target` from Celery's URLs and options.

    Raises ImproperlyConfigured. `options` may contain the options of other transports, but a URL
    may not.
    """
    given = _given_options(options, use_ssl)
    servers: list[str] = []
    namespaces = set()
    for url in urls:
        scheme, login, hosts, path, query = _split(url)
        if scheme not in ("mq9", "mq9s"):
            raise ImproperlyConfigured(
                "all URLs of the list must begin with mq9:// or mq9s://; in a password, write ; as %3B"
            )
        given |= _url_options(login, query)
        has_tls = scheme == "mq9s" or bool(use_ssl) or any(name.startswith("tls") for name in given)
        servers += [
            f"{'tls' if has_tls else 'nats'}://{host}" for host in (hosts or "127.0.0.1").split(",")
        ]
        namespaces.add(unquote(path).strip("/"))
    _check_servers(servers)
    _check_options(given)
    durations = {name: _seconds(name, given[name]) for name in DURATIONS if name in given}
    return Target(
        tuple(servers),
        _namespace(namespaces - {""}),
        tuple((name, given[name]) for name in CONNECT_OPTIONS if name in given),
        priorities=given.get("priorities", "rabbitmq"),
        **({"timeout_s": timeout_s} | durations),
    )


def _given_options(options: Mapping[str, Any], use_ssl: object) -> dict[str, Any]:
    """Combine the transport options with the files in `broker_use_ssl`. The options win."""
    given = {
        name: value for name, value in options.items() if name in OPTIONS and value is not None
    }
    if not isinstance(use_ssl, Mapping):
        return given
    files = {SSL_OPTIONS.get(key.removeprefix("ssl_")): value for key, value in use_ssl.items()}
    return {name: value for name, value in files.items() if name and value} | given


def _check_servers(servers: list[str]) -> None:
    try:
        server_list(servers)
    except Mq9Error:
        reason = "the mq9 URL has an invalid host or port; in a password, write / as %2F, ? as %3F and ; as %3B"
        raise ImproperlyConfigured(reason) from None


def _check_options(given: Mapping[str, Any]) -> None:
    if not isinstance(given.get("tls"), ssl.SSLContext | None):
        raise ImproperlyConfigured(
            "the mq9 option `tls` must be an ssl.SSLContext; to turn TLS on, write mq9s://"
        )
    for name in ("credentials", "tls_cert", "tls_key"):
        if _KEY_TEXT.search(str(given.get(name))):  # the error for a missing file would show it
            raise ImproperlyConfigured(
                f"the mq9 option `{name}` must be the path of a file, and not its content"
            )
    if (priorities := given.get("priorities", "rabbitmq")) not in ("rabbitmq", "redis"):
        raise ImproperlyConfigured(
            f"the mq9 option `priorities` must be 'rabbitmq' or 'redis', not {priorities!r}"
        )


def _split(url: str) -> tuple[str, str, str, str, str]:
    """Scheme, credentials, hosts, path and query.

    `urlsplit` does not accept several hosts with IPv6 addresses.
    """
    scheme, _, rest = url.strip().partition("://")
    rest, _, query = rest.partition("?")
    authority, _, path = rest.partition("/")
    login, _, hosts = authority.rpartition("@")
    return scheme.lower(), login, hosts, path, query


def _url_options(login: str, query: str) -> dict[str, str]:
    options = dict(parse_qsl(query))
    if "@" in query and any(
        name not in OPTIONS for name, _ in parse_qsl(query, keep_blank_values=True)
    ):
        raise ImproperlyConfigured("in the password of an mq9 URL, write ? as %3F")
    if unknown := sorted(options.keys() - OPTIONS):
        # it can be the rest of a secret with &
        name = "**" if options.keys() & {"token", "password"} else unknown[0]
        raise ImproperlyConfigured(
            f"the mq9 URL has the unknown option {name!r}; the options are {', '.join(OPTIONS)}"
        )
    user, colon, password = login.partition(":")
    if user and colon:
        return {"user": unquote(user), "password": unquote(password)} | options
    return {"token": unquote(user or password)} | options if user or password else options


def _namespace(paths: set[str]) -> str:
    if len(paths) > 1:
        raise ImproperlyConfigured("all mq9 URLs of the list must have the same path")
    path = paths.pop() if paths else NAMESPACE
    if not _WORD.fullmatch(path) or len(path) > NAMESPACE_CHARS_MAX:
        reason = f"the path of an mq9 URL is a namespace: up to {NAMESPACE_CHARS_MAX} letters a-z and digits, as in mq9://host/shop"
        raise ImproperlyConfigured(reason)
    return path


def _seconds(name: str, value: Any) -> float:
    highest = math.inf if name == "eta_in_worker_s" else ACK_WAIT_MS_MAX // 1000
    try:
        if 1 <= float(value) <= highest:
            return float(value)
    except TypeError, ValueError:
        pass
    raise ImproperlyConfigured(
        f"the mq9 option `{name}` must be a number of seconds from 1 to {highest}, not {value!r}"
    )
