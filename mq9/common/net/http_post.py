"""One HTTP POST to a URL that a client has chosen.

It goes only to an address that `networks.py` allows, follows no redirect, and does not read the
body of the response. Its outcome contains no text of the other server, so the client may see it.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple

import idna

from mq9.common.base.clock import SystemClock
from mq9.common.config.limits import WEBHOOK_RETRY_AFTER_S_MAX, WEBHOOK_TIMEOUT_S
from mq9.common.net.http_request import (
    Request,
    RequestFailed,
    Response,
    UnknownHost,
    sending,
    split_url,
)
from mq9.common.net.networks import Networks, is_allowed
from mq9.common.net.retry_after import retry_after_s

# The same for unknown names and private addresses, so that a client does not learn which internal
# names exist.
NO_ADDRESS: Final = "the host has no address that is public or allowed"


class Outcome(NamedTuple):
    """How a request has ended."""

    problem: str = ""  # empty: the status is 2xx
    status: int = 0  # 0: there was no response
    retry_after_s: float = 0.0  # the pause that the receiver asks for

    @property
    def is_gone(self) -> bool:
        """Whether the receiver wants no more requests."""
        return self.status == 410


async def post(
    url: str,
    headers: Mapping[str, str],
    body: bytes,
    allowed: Networks,
    timeout_s: float = WEBHOOK_TIMEOUT_S,
) -> Outcome:
    """Send the request.

    `allowed`: networks that it may reach although they are not public. Raises nothing.
    """
    if not all(text.isascii() and text.isprintable() for text in (*headers, *headers.values())):
        return Outcome("a header of the request is not printable ASCII")
    try:
        # The codec of Python would turn `ß` into `ss`, which is another host.
        parts = split_url(url, partial(idna.encode, uts46=True))
    except ValueError:
        return Outcome(NO_ADDRESS)
    fields = {"Accept": "*/*", **headers, "Content-Length": str(len(body))}
    request = Request("POST", parts, fields, body)
    try:
        async with asyncio.timeout(timeout_s):
            with sending(request, partial(_allowed_addresses, allowed), timeout_s) as response:
                return _outcome(await asyncio.wrap_future(response))
    except TimeoutError:
        return Outcome(f"no response in {timeout_s:g} s")
    except UnknownHost:
        return Outcome(NO_ADDRESS)
    except RequestFailed as failure:
        return Outcome(str(failure))


def _allowed_addresses(allowed: Networks, addresses: list[str]) -> list[str]:
    if accepted := [each for each in addresses if is_allowed(each, allowed)]:
        return accepted
    raise RequestFailed(NO_ADDRESS)


def _outcome(response: Response) -> Outcome:
    """Convert a response to the outcome of the request.

    An unknown status counts like the first one of its class, and one without a class like 500.
    """
    status = response.status
    if status // 100 == 2:
        return Outcome("", status)
    asked_s = retry_after_s(response.headers, SystemClock().real_ms() / 1000)
    return Outcome(
        f"status {status}" + ("; redirects are not followed" if status // 100 == 3 else ""),
        status,
        min(asked_s, WEBHOOK_RETRY_AFTER_S_MAX),
    )
