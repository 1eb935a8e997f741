"""The HTTP port with the monitoring pages, health and metrics.

By default, only localhost can reach it. If the broker has tenants, names need a login. The console
reads the pages below its own path, where each needs a login, so a proxy can publish it alone.
"""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

from aiohttp import web

from broker_node.monitor import agents, console, pages, visitors
from broker_node.monitor.cluster_pages import ClusterPages
from broker_node.monitor.hidden_names import PAGES_WITHOUT_NAMES, without_names
from broker_node.monitor.metrics import registry_of
from mq9.monitor.http import MonitorServer, json_page, metrics_page, page_with_status

if TYPE_CHECKING:
    from broker_node.access.rules.principal import Identity
    from broker_node.monitor.pages import Page, Query, Server

_OF_CONSOLE: Final = "/console/pages"


def _own(read: Callable[[Server, Query], Page]) -> Callable[[ClusterPages, Query], Awaitable[Page]]:
    """A page about this broker only."""
    return lambda cluster, query: pages.completed(read(cluster.server, query))


PAGES: Final[dict[str, Callable[[ClusterPages, Query], Awaitable[Page]]]] = {
    "/healthz": _own(pages.healthz),
    "/varz": _own(pages.varz),
    "/connz": ClusterPages.connz,
    "/subsz": _own(pages.subsz),
    "/mailz": ClusterPages.mailz,
    "/backlogz": ClusterPages.backlogz,
    "/historyz": ClusterPages.historyz,
    "/offsetz": ClusterPages.offsetz,
    "/groupz": ClusterPages.groupz,
}


async def _to_console(_: web.Request) -> web.Response:
    """The console names its files relative to its own URL."""
    return web.Response(status=302, headers={"Location": "console/"})


def _unauthorized(reason: str) -> web.Response:
    """The reply does not offer `Basic`, for which a browser would open a dialog of its own."""
    response = json_page({"error": reason}, status=401)
    response.headers["WWW-Authenticate"] = "Bearer"
    return response


class MetricsServer(MonitorServer):
    """Serves the metrics of one server, and other `routes`."""

    def __init__(self, server: Server, routes: Iterable[web.RouteDef] = ()) -> None:
        self._metrics = registry_of(server)
        super().__init__(
            [*routes, web.get("/metrics", self._metricsz)], server.clients.timing.monitor_request_s
        )

    async def _metricsz(self, request: web.Request) -> web.Response:
        return await metrics_page(request.headers.get("Accept", ""), self._metrics)


class Monitor(MetricsServer):
    """Serves all monitoring pages of one server."""

    def __init__(self, server: Server, cluster: ClusterPages) -> None:
        self._cluster = cluster
        self._pages = dict(PAGES)
        self._pages.update(
            (path, partial(ClusterPages.added_page, path=path)) for path in cluster.added
        )
        own = [web.get("/", self._index), *(web.get(path, self._page) for path in self._pages)]
        own += (web.get(_OF_CONSOLE + path, self._page_of_console) for path in self._pages)
        own.append(web.get("/console", _to_console))
        super().__init__(server, [*own, *agents.routes(server), *console.routes(server, cluster)])

    async def _index(self, request: web.Request) -> web.Response:
        if "text/html" in request.headers.get("Accept", ""):
            raise web.HTTPFound("/console/")  # a person with a browser
        return json_page({"pages": [*self._pages, "/agents", "/metrics"]})

    async def _page(self, request: web.Request) -> web.Response:
        server, identity = self._cluster.server, None
        if request.path not in PAGES_WITHOUT_NAMES and visitors.has_tenants(server):
            identity = await visitors.identity_of(server, request)
            if identity is None and "Authorization" in request.headers:
                return _unauthorized("the credentials are wrong")
        return await self._page_for(identity, request.path, request)

    async def _page_of_console(self, request: web.Request) -> web.Response:
        """Serve a page to a visitor who could also connect as a client, outside all tenants."""
        server = self._cluster.server
        if reason := console.refusal_by_settings(server):
            return json_page({"error": reason}, status=403)
        identity = await visitors.identity_of(server, request)
        if identity is None:
            return _unauthorized("log in first")
        if visitors.is_of_tenant(server, identity):
            return json_page({"error": "this page is about all tenants"}, status=403)
        return await self._page_for(identity, request.path.removeprefix(_OF_CONSOLE), request)

    async def _page_for(
        self, identity: Identity | None, path: str, request: web.Request
    ) -> web.Response:
        page = await self._pages[path](self._cluster, request.query)
        has_names = path not in PAGES_WITHOUT_NAMES
        if has_names and not visitors.may_see_names(self._cluster.server, request, identity):
            page = await without_names(page)
        response = page_with_status(page)
        if response.status == 503 and request.query.get("unavailable") == "404":
            # HAProxy then sends no new clients, but keeps the present ones
            response.set_status(404)
        return response
