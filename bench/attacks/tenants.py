"""One tenant is at its limits, and the measured user is in another tenant."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from bench.attacks.target import Attack, Target, repeat, request
from mq9.access.tenants import GROUP_PREFIX, grants_of
from tests.support.raw import Closed, RawClient

CONNECTIONS: Final = 100
MAILBOXES: Final = 1000
MIB: Final = 20


def tenant_of(user: int) -> str:
    """The tenant of the user with this number."""
    return "quiet" if user else "loud"


def tenant_lines() -> list[str]:
    """The lines of the access document, apart from the users."""
    lines = [
        f"limit group:{GROUP_PREFIX}loud connections={CONNECTIONS} mailboxes={MAILBOXES} bytes={MIB}MiB"
    ]
    for name in ("loud", "quiet"):
        lines += (
            f"tenant {name} prefix=always",
            *grants_of(name),
            f"group:{GROUP_PREFIX}{name} may publish, subscribe r.>",
        )
    return lines


def _check_refused(client: RawClient, command: bytes, body: object) -> None:
    if not client.call(b"$mq9.AI." + command, body).get("error"):
        raise SystemExit("the tenant is not at its limit")


def all_connections(target: Target) -> Iterator[None]:
    """Send and fetch on all connections of the quota, and try to open more."""
    clients = [target.login(timeout_s=60) for _ in range(CONNECTIONS)]
    clients[0].call(b"$mq9.AI.MAILBOX.CREATE", {"name": "many"})
    clients[0].send(request("MSG.SEND.many", b"x" * 256) * 1000)
    for client in clients:
        client.sub(b"r.*")
    work = request("MSG.SEND.many", b"x") * 10 + request(
        "MSG.FETCH.many", {"deliver": "earliest", "config": {"num_msgs": 100}}
    )
    while True:
        for client in clients:
            client.send(work)
        with suppress(OSError, Closed):
            target.login().close()
            raise SystemExit("the tenant is not at its limit")
        for client in clients:
            client.flush()
        yield


def all_mailboxes(target: Target) -> Iterator[None]:
    """Try to create more mailboxes than the quota permits, and list them."""
    client = target.login(timeout_s=60)
    client.send(
        b"".join(
            request("MAILBOX.CREATE", {"name": f"box{number}", "public": True})
            for number in range(MAILBOXES)
        )
    )
    _check_refused(client, b"MAILBOX.CREATE", {})
    return repeat(request("MAILBOX.CREATE", {}) * 500, request("MAILBOX.LS", {"limit": 1000}) * 10)(
        target
    )


def all_bytes(target: Target) -> Iterator[None]:
    """Send large and small messages after the quota of bytes is used up."""
    client, large = target.login(timeout_s=60), b"x" * 1_000_000
    client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "large"})
    for _ in range(2 * MIB):
        client.call(b"$mq9.AI.MSG.SEND.large", large)
    _check_refused(client, b"MSG.SEND.large", large)
    return repeat(request("MSG.SEND.large", large) * 10, request("MSG.SEND.large", b"x") * 1000)(
        target
    )


ATTACKS: Final[dict[str, Attack]] = {
    "a tenant with all its connections": all_connections,
    "a tenant with all its mailboxes": all_mailboxes,
    "a tenant with all its bytes": all_bytes,
}
