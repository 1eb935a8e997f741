"""The other clusters that `--peers` names, and their mailbox addresses, like `orders.in@eu`."""

import re
from dataclasses import dataclass
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from mq9.common.config.limits import PEERS_MAX
from mq9.errors import Mq9Error, error

# grants and `check` lines name `orders.in@eu` as `$peers.eu.orders.in`
GRANT_PREFIX: Final = b"$peers."

_is_name: Final = re.compile(r"[a-z](?:[a-z0-9-]{0,30}[a-z0-9])?").fullmatch
# in the access document
_RESERVED: Final = ("anyone", "anonymous", "user", "limit", "check", "pattern")
_NATS_PORT: Final = 4222


class Endpoint(NamedTuple):
    """Where a peer accepts clients."""

    host: str
    port: int
    needs_tls: bool


class PeerSetting(NamedTuple):
    """How to reach one peer. Without endpoints, the peer dials."""

    endpoints: tuple[Endpoint, ...]
    key: str  # an API key, or the seed of an nkey; empty: a certificate proves the name


def parse_peers(own: str, peers: str, keys: str) -> dict[str, PeerSetting]:
    """The peers by name, from --cluster-name, --peers and --peer-key. Raises INVALID_REQUEST."""
    if own:
        _check_name("--cluster-name", own)
    endpoints: dict[str, list[Endpoint]] = {}
    for name, url in _pairs(peers):
        if "/" in name or ":" in name:
            raise _invalid("--peers needs the name of each cluster: write NAME=tls://HOST:PORT")
        _check_name("--peers", name)
        endpoints.setdefault(name, []).extend([_endpoint(name, url)] if url else [])
    if endpoints and not own:
        raise _invalid("--peers needs --cluster-name, the name of this cluster")
    if own in endpoints:
        raise _invalid(f"--peers names {own}, which is this cluster")
    if len(endpoints) > PEERS_MAX:
        raise _invalid(f"--peers names more than {PEERS_MAX} clusters")
    by_name = _keys(keys.strip(), [name for name, found in endpoints.items() if found])
    return {
        name: PeerSetting(tuple(found), by_name.get(name, "")) for name, found in endpoints.items()
    }


def _invalid(reason: str) -> Mq9Error:
    return error("INVALID_REQUEST", reason=reason)


def _pairs(text: str) -> list[tuple[str, str]]:
    return [
        (name.strip(), value.strip())
        for name, _, value in (item.partition("=") for item in text.split(",") if item.strip())
    ]


def _check_name(flag: str, name: str) -> None:
    if name in _RESERVED:
        raise _invalid(
            f"{flag}: the word {name} has a meaning in the access document: choose another name"
        )
    if not _is_name(name):
        raise _invalid(
            f"{flag}: {name!r} is no name of a cluster: up to 32 of a-z, 0-9 and '-', beginning with a letter"
        )


def _endpoint(name: str, url: str) -> Endpoint:
    """Parse the URL of a peer. Errors do not quote the URL, which may contain a password."""
    problem = f"--peers: write {name}=tls://HOST:PORT, or {name}=nats://HOST:PORT without TLS"
    try:
        parts = urlsplit(url)
        port = parts.port or _NATS_PORT
    except ValueError:
        raise _invalid(problem) from None
    if parts.scheme not in ("tls", "nats") or not parts.hostname or parts.path.strip("/"):
        raise _invalid(problem)
    if parts.username is not None:
        raise _invalid(
            f"--peers: the address of {name} contains credentials: put the key into MQ9_PEER_KEY"
        )
    return Endpoint(parts.hostname, port, parts.scheme == "tls")


def _keys(text: str, dialed: list[str]) -> dict[str, str]:
    """The key for each peer that this cluster dials.

    A peer that knows the key for another one could act as this cluster.
    """
    if text and "=" not in text:
        if len(dialed) > 1:
            raise _invalid(
                f"each peer needs a key of its own: write MQ9_PEER_KEY={','.join(f'{name}=KEY' for name in dialed)}"
            )
        return dict.fromkeys(dialed, text)
    keys = dict(_pairs(text))
    if not keys.keys() <= set(dialed):
        raise _invalid("MQ9_PEER_KEY names a cluster that has no address in --peers")
    return keys


@dataclass(frozen=True, slots=True)
class ClusterNames:
    """The names that have a meaning after `@`. In other addresses, `@` is an ordinary character."""

    own: bytes
    peers: frozenset[bytes]

    @classmethod
    def of(cls, own: str, peers: str) -> ClusterNames | None:
        """Return the names in --cluster-name and --peers, or None if this cluster has no name."""
        return (
            cls(own.encode(), frozenset(name.encode() for name, _ in _pairs(peers)))
            if own
            else None
        )

    def peer_of(self, address: bytes) -> bytes:
        """The peer that has this mailbox; empty if it is in this cluster."""
        _, at, cluster = address.rpartition(b"@")
        return cluster if at and cluster in self.peers else b""

    def is_special(self, address: bytes) -> bool:
        """Whether the address ends with the name of a cluster, so that no mailbox may have it."""
        return address.endswith(b"@" + self.own) or bool(self.peer_of(address))

    def in_grants(self, address: bytes) -> bytes:
        """The address as grants and `check` lines name it."""
        peer = self.peer_of(address)
        return b"%b%b.%b" % (GRANT_PREFIX, peer, address.rpartition(b"@")[0]) if peer else address
