"""Which values of a static secret a process accepts. docs/run/secrets.md has the procedure.

Each secret that a process checks has two settings, such as `cluster_token` and
`cluster_token_alternate`. The process sends only the first value, and accepts both. An operator
changes them in three rolling restarts:

    step    secret    alternate
    0       old
    1       old       new
    2       new       old
    3       new

Invariant: processes in the same step, or in adjacent steps, accept what the other one sends. So a
rolling restart never separates two processes, and nothing changes on the wire.
"""

import hmac
from collections.abc import Iterable

from mq9.common.files.text_files import without_line_break


def has_alternate(alternate: str) -> bool:
    """Whether the setting for an alternate has a value.

    `echo > file` clears a value but leaves a line break, which must not become a valid secret.
    """
    return bool(alternate.strip())


def accepted_values(secret: str, alternate: str) -> tuple[str, ...]:
    """The secret, and its alternate if that is set."""
    return (secret, without_line_break(alternate)) if has_alternate(alternate) else (secret,)


def has_bearer_token(authorization: bytes, tokens: Iterable[str]) -> bool:
    """Whether the value of an `authorization` header contains one of these tokens."""
    # A token from a file can end with a space, which only one side may have kept.
    sent = authorization.rstrip()
    expected = (f"Bearer {token}".encode().rstrip() for token in tokens)
    return any(hmac.compare_digest(sent, each) for each in expected)
