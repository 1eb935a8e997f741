"""The monitoring port of a broker that waits at its start (start_wait.py).

It shows why the broker does not serve.
"""

from aiohttp import web

from broker_node.base.start_wait import StartWait
from mq9 import __version__
from mq9.monitor.http import MonitorServer, json_page
from mq9.monitor.queries import IN_SYNC, is_set


class StartingMonitor(MonitorServer):
    """The monitoring server of a broker that waits at its start.

    `/varz` has the status 200, because liveness probes use it. All other pages have the status 503.
    """

    def __init__(self, wait: StartWait) -> None:
        self._wait = wait
        super().__init__(
            [
                web.get("/varz", self._varz),
                web.get("/healthz", self._healthz),
                web.get("/{any:.*}", self._reason),
            ]
        )

    async def _varz(self, request: web.Request) -> web.Response:
        return json_page({"mq9_version": __version__, "starting": self._wait.reason})

    async def _healthz(self, request: web.Request) -> web.Response:
        if self._wait.is_in_sync and is_set(request.query, IN_SYNC):
            return json_page({"status": "ok", "warning": self._wait.reason})
        return await self._reason(request)

    async def _reason(self, request: web.Request) -> web.Response:
        return json_page(
            {"status": "unavailable", "error": f"starting: {self._wait.reason}"}, status=503
        )
