"""The thread that makes the HTTP requests of webhooks, so that TLS and DNS delay no client.

It has its own event loop, and starts with the first request.

Address restrictions apply to the socket after name resolution, because a name can change its
address after a URL check.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from threading import Thread

from broker_node.core import holds
from broker_node.features.webhooks.calls import WebhookCall
from mq9.common.net.networks import Networks

log = logging.getLogger("mq9.webhooks")


@holds(for_requests="_requests")
class HttpSender:
    """The `Sender` that makes the HTTP requests on a thread of its own.

    Its public methods run on the thread of the broker.
    """

    def __init__(
        self, allowed: Networks, call_soon_threadsafe: Callable[[Callable[[], None]], object]
    ) -> None:
        self._allowed = allowed
        self._call_soon = call_soon_threadsafe
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = Thread(target=self._run, name="mq9-webhooks", daemon=True)
        self._closing = asyncio.Event()
        self._requests: set[asyncio.Task[None]] = set()

    def send(self, call: WebhookCall) -> None:
        if self._loop is None:
            self._loop = asyncio.new_event_loop()
            self._thread.start()
        self._loop.call_soon_threadsafe(self._begin, call)

    def close(self) -> None:
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join()

    def _run(self) -> None:
        loop = self._loop
        assert loop is not None
        # At its end, the runner cancels the requests.
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(self._closing.wait())

    def _begin(self, call: WebhookCall) -> None:
        request = asyncio.create_task(self._post(call))
        self._requests.add(request)
        request.add_done_callback(self._requests.discard)

    async def _post(self, call: WebhookCall) -> None:
        # The imports of `mq9.common.net.http_post` would delay the start of the broker.
        from mq9.common.net.http_post import Outcome, post  # noqa: PLC0415  # see above

        try:
            outcome = await post(call.url, call.headers, call.body, self._allowed)
        except Exception as failure:  # noqa: BLE001  # A bug must not keep the place of the call.
            kind = type(failure).__name__  # The text and the traceback can contain the URL.
            log.error("a bug in the call of a webhook: %s", kind)  # noqa: TRY400  # see above
            outcome = Outcome("internal error")
        self._call_soon(partial(call.done, outcome))
