"""The gateway: an HTTP address for agents that have only a mailbox. `mq9 a2a NAME` runs it.

    GET  /NAME/.well-known/agent-card.json     the card of the agent
    POST /NAME, /NAME/                         JSON-RPC
         /NAME/message:send, /NAME/tasks ...   HTTP+JSON; for A2A 0.3, below /NAME/v1

The gateway stores nothing itself, so several can run at the same time, and a client can continue at
another one.
"""

import asyncio
import hashlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from email.utils import formatdate
from functools import partial
from typing import Final
from urllib.parse import quote, urlsplit

from a2a.server.context import ServerCallContext
from a2a.server.events import Event
from a2a.server.request_handlers import RequestHandler
from a2a.server.request_handlers.request_handler import validate_request_params
from a2a.server.request_handlers.response_helpers import agent_card_to_dict, build_error_response
from a2a.server.routes import create_jsonrpc_routes, create_rest_routes
from a2a.server.tasks.push_notification_config_store import normalize_push_notification_config
from a2a.types import (
    AgentCard,
    AgentInterface,
    CancelTaskRequest,
    DeleteTaskPushNotificationConfigRequest,
    GetExtendedAgentCardRequest,
    GetTaskPushNotificationConfigRequest,
    GetTaskRequest,
    ListTaskPushNotificationConfigsRequest,
    ListTaskPushNotificationConfigsResponse,
    ListTasksRequest,
    ListTasksResponse,
    Message,
    SecurityRequirement,
    SendMessageRequest,
    StringList,
    SubscribeToTaskRequest,
    Task,
    TaskPushNotificationConfig,
)
from a2a.utils.constants import (
    A2A_JSON_MEDIA_TYPE,
    AGENT_CARD_WELL_KNOWN_PATH,
    PROTOCOL_VERSION_1_0,
)
from a2a.utils.errors import (
    ContentTypeNotSupportedError,
    InvalidRequestError,
    PushNotificationNotSupportedError,
    TaskNotFoundError,
    UnsupportedOperationError,
)
from a2a.utils.task import apply_history_length, validate_history_length
from starlette.applications import Starlette
from starlette.datastructures import Headers, MutableHeaders, QueryParams
from starlette.middleware import Middleware
from starlette.middleware.authentication import AuthenticationMiddleware
from starlette.requests import HTTPConnection, Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Mount, Route, Router
from starlette.types import ASGIApp, Receive, Scope, Send
from starlette.types import Message as AsgiMessage

from mq9.client.client import Client
from mq9.common.config.limits import A2A_BODY_TIMEOUT_S, PAYLOAD_BYTES_MAX
from mq9.common.config.settings import is_own_host, url_host
from mq9.common.files.json_depth import shallow
from mq9.common.files.text_files import utf8
from mq9.integrations.a2a.callers import BrokerUser, Callers
from mq9.integrations.a2a.cards import find_agent
from mq9.integrations.a2a.push_configs import PushConfigs
from mq9.integrations.a2a.remote_agent import OnSent, RemoteAgent, a2a_errors
from mq9.integrations.a2a.version_0_3 import (
    OLDER_CARD_PATH,
    ByVersion,
    card_for_both_versions,
    is_0_3,
)

CARD_MAX_AGE_S: Final = 60
SERVICE_PARAMETERS: Final = ("a2a-version", "a2a-extensions")
MEDIA_TYPES: Final = ("", "application/json", A2A_JSON_MEDIA_TYPE)


async def gateway(
    client: Client,
    names: Sequence[str],
    url: str,
    make_callers: Callable[[str], Callers],
    start_push: Callable[[str], Awaitable[PushConfigs | None]] | None = None,
    output_client: Client | None = None,
) -> Starlette:
    """The web application for the agents with these names. Raises NotFound.

    `url` is the address at which clients reach it. `make_callers` and `start_push` get the mailbox
    of an agent. `output_client` is a second connection, for the live output.
    """
    mounts = []
    for name in [names] if isinstance(names, str) else names:
        agent = await find_agent(client, name, is_published=True)
        configs = await start_push(agent.mail_address) if start_push is not None else None
        remote = RemoteAgent(
            client,
            agent.mail_address,
            is_plain=agent.is_plain,
            output_client=output_client,
            shown=configs.shown if configs is not None else None,
        )
        handler = AgentHandler(remote, configs)
        login = Middleware(
            AuthenticationMiddleware,
            backend=make_callers(agent.mail_address),
            on_error=_on_login_failed,
        )
        versions = ByVersion(_router(handler, with_0_3=False), _router(handler, with_0_3=True))
        operations = Mount("/", versions, middleware=[login])
        show_card = partial(_show_card, client, name, url, configs is not None)
        cards = [Route(path, show_card) for path in (AGENT_CARD_WELL_KNOWN_PATH, OLDER_CARD_PATH)]
        mounts.append(Mount(f"/{name}", routes=[*cards, operations]))
    return Starlette(
        routes=mounts,
        middleware=[
            Middleware(RequestLimits, origin=url),
            Middleware(Parameters),
            Middleware(MediaType),
            Middleware(TrailingSlash, paths={mount.path for mount in mounts}),
        ],
    )


def _router(handler: RequestHandler, *, with_0_3: bool) -> Router:
    jsonrpc = create_jsonrpc_routes(handler, "/", enable_v0_3_compat=with_0_3)
    return Router([*jsonrpc, *create_rest_routes(handler, enable_v0_3_compat=with_0_3)])


async def _show_card(
    client: Client, name: str, url: str, has_push: bool, request: Request
) -> Response:
    """The card of an agent, with the addresses of the gateway."""
    agent = await find_agent(client, name, is_published=True)
    del agent.card.supported_interfaces[:]
    for binding, path in (("JSONRPC", "/"), ("HTTP+JSON", "")):
        interface = AgentInterface(
            url=f"{url}/{quote(name)}{path}",
            protocol_binding=binding,
            protocol_version=PROTOCOL_VERSION_1_0,
        )
        agent.card.supported_interfaces.append(interface)
    agent.card.capabilities.push_notifications = has_push
    agent.card.security_schemes.clear()
    del agent.card.security_requirements[:]
    for scheme in ("Bearer", "Basic") if client.needs_credentials else ():
        agent.card.security_schemes[scheme.lower()].http_auth_security_scheme.scheme = scheme
        agent.card.security_requirements.append(
            SecurityRequirement(schemes={scheme.lower(): StringList()})
        )
    encode = card_for_both_versions if is_0_3(request.headers) else agent_card_to_dict
    response = JSONResponse(encode(agent.card), headers={"Vary": "A2A-Version"})
    response.headers["Cache-Control"] = f"public, max-age={CARD_MAX_AGE_S}"
    response.headers["Last-Modified"] = formatdate(agent.changed_s, usegmt=True)
    response.headers["ETag"] = f'"{hashlib.sha256(response.body).hexdigest()}"'
    return response


def _on_login_failed(_: HTTPConnection, failure: Exception) -> Response:
    headers = {"WWW-Authenticate": 'Bearer realm="mq9", Basic realm="mq9"'}
    return JSONResponse({"error": str(failure)}, status_code=401, headers=headers)


class RequestLimits:
    """Limits the size and the time of a request's body, and rejects foreign web pages."""

    def __init__(self, app: ASGIApp, origin: str) -> None:
        self._app = app
        parts = urlsplit(origin)
        self._origin, self._host = f"{parts.scheme}://{parts.netloc}", parts.hostname or ""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        answer = self._check(HTTPConnection(scope).headers) or await _read_body(receive)
        if isinstance(answer, Response):
            await answer(scope, receive, send)
            return
        first: list[AsgiMessage] = [{"type": "http.request", "body": answer, "more_body": False}]

        async def replay() -> AsgiMessage:
            return first.pop() if first else await receive()

        await self._app(scope, replay, send)

    def _check(self, headers: Headers) -> Response | None:
        """The response for a request that is not allowed."""
        # Without these checks, a web page could use the agents of its visitor through a gateway on
        # the same machine.
        is_own = is_own_host(url_host(f"//{headers.get('host', '')}"), [self._host])
        if headers.get("origin", self._origin) != self._origin or not is_own:
            return JSONResponse(
                {"error": f"only requests to {self._origin}, and of its own pages, are allowed"},
                403,
            )
        if headers.get("content-type", "").partition(";")[0].strip().lower() not in MEDIA_TYPES:
            return JSONResponse(
                build_error_response(None, ContentTypeNotSupportedError("the body must be JSON")),
                415,
            )
        return None


class Parameters:
    """Middleware that turns the service parameters in a URL into headers.

    Clients that cannot set headers write `?A2A-Version=1.0` (A2A specification, 3.6), but the SDK
    reads only headers.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["query_string"]:
            headers = MutableHeaders(scope=scope)
            for name, value in QueryParams(scope["query_string"]).multi_items():
                if name.lower() in SERVICE_PARAMETERS and value.isascii() and value.isprintable():
                    headers.setdefault(name.lower(), value)
        await self._app(scope, receive, send)


class TrailingSlash:
    """Serves `/NAME` like `/NAME/`, and `/NAME//PATH` like `/NAME/PATH`.

    Most clients follow no redirect of a POST, and many append `/PATH` to the URL that they get.
    """

    def __init__(self, app: ASGIApp, paths: set[str]) -> None:
        self._app = app
        self._paths = paths

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        root = scope.get("root_path", "")
        agent_path, _, rest = scope.get("path", "").partition("//")
        if agent_path.removeprefix(root) in self._paths:
            scope = {**scope, "path": f"{agent_path}/{rest}"}
        await self._app(scope, receive, send)


class MediaType:
    """Sends `application/json`, unless the client names the media type of later A2A versions."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_known = _media_type(Headers(scope=scope)) == A2A_JSON_MEDIA_TYPE

        async def send_json(message: AsgiMessage) -> None:
            if message["type"] == "http.response.start":
                response = MutableHeaders(scope=message)
                if response.get("content-type") == A2A_JSON_MEDIA_TYPE:
                    response["content-type"] = "application/json"
            await send(message)

        await self._app(scope, receive, send if is_known else send_json)


def _media_type(headers: Mapping[str, str]) -> str:
    """The media type that the client of a request understands."""
    is_known = A2A_JSON_MEDIA_TYPE in headers.get("accept", "") + headers.get("content-type", "")
    return A2A_JSON_MEDIA_TYPE if is_known else "application/json"


async def _read_body(receive: Receive) -> bytes | Response:
    """The body of a request, or the response if it is too large, too slow or too deep."""
    body = bytearray()
    try:
        async with asyncio.timeout(A2A_BODY_TIMEOUT_S):
            is_complete = False
            while not is_complete:
                message = await receive()
                body += message.get("body", b"")
                is_complete = not message.get("more_body")
                if len(body) > PAYLOAD_BYTES_MAX:
                    return JSONResponse(
                        {"error": f"the body is larger than {PAYLOAD_BYTES_MAX} bytes"}, 413
                    )
    except TimeoutError:
        return JSONResponse({"error": "the body is not complete"}, 408)
    try:
        return shallow(utf8(bytes(body)))  # the SDK would also read UTF-16
    except ValueError as failure:
        return JSONResponse(build_error_response(None, InvalidRequestError(str(failure))), 400)


class AgentHandler(RequestHandler):
    """Passes the requests of HTTP clients to the mailbox of an agent."""

    def __init__(self, agent: RemoteAgent, configs: PushConfigs | None = None) -> None:
        """Create the handler. Without `configs`, there are no push notifications."""
        self._agent = agent
        self._configs = configs

    @validate_request_params
    async def on_message_send(
        self, params: SendMessageRequest, context: ServerCallContext
    ) -> Task | Message:
        return await self._agent.send(
            params,
            context.user.user_name,
            self._take_config(params, context),
            on_behalf_of=_user_of(context),
        )

    @validate_request_params
    async def on_message_send_stream(
        self, params: SendMessageRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        async for event in self._agent.stream(
            params,
            context.user.user_name,
            self._take_config(params, context),
            on_behalf_of=_user_of(context),
        ):
            yield event

    @validate_request_params
    async def on_subscribe_to_task(
        self, params: SubscribeToTaskRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        until_question = is_0_3(context.state.get("headers", {}))
        async for event in self._agent.subscribe(
            params.id, context.user.user_name, until_question=until_question
        ):
            yield event

    @validate_request_params
    async def on_get_task(self, params: GetTaskRequest, context: ServerCallContext) -> Task:
        validate_history_length(params)
        return apply_history_length(
            await self._agent.get(params.id, context.user.user_name), params
        )

    @validate_request_params
    async def on_list_tasks(
        self, params: ListTasksRequest, context: ServerCallContext
    ) -> ListTasksResponse:
        return await self._agent.list(params, context.user.user_name)

    @validate_request_params
    async def on_cancel_task(self, params: CancelTaskRequest, context: ServerCallContext) -> Task:
        return await self._agent.cancel(params.id, context.user.user_name)

    async def on_get_extended_agent_card(
        self, params: GetExtendedAgentCardRequest, context: ServerCallContext
    ) -> AgentCard:
        raise UnsupportedOperationError("the agent has no extended card")

    # --- Push notifications -----------------------------------------------------------------------

    def _take_config(
        self, request: SendMessageRequest, context: ServerCallContext
    ) -> OnSent | None:
        """Remove the configuration from a request, because the agent must not get its credentials.

        Returns what stores it.
        """
        if not request.configuration.HasField("task_push_notification_config"):
            return None
        config = TaskPushNotificationConfig()
        config.CopyFrom(request.configuration.task_push_notification_config)
        request.configuration.ClearField("task_push_notification_config")
        if self._configs is None:
            return None
        self._configs.check(config)

        async def store(task_id: str, after: int) -> None:
            await self._store(normalize_push_notification_config(task_id, config), after, context)

        return store

    async def _store(
        self, config: TaskPushNotificationConfig, after: int, context: ServerCallContext
    ) -> None:
        headers = context.state.get("headers", {})
        with a2a_errors():
            await self._push().set(
                config, _media_type(headers), after, context.user.user_name, is_0_3=is_0_3(headers)
            )

    def _push(self) -> PushConfigs:
        if self._configs is None:
            raise PushNotificationNotSupportedError
        return self._configs

    async def _configs_for(self, task_id: str, context: ServerCallContext) -> PushConfigs:
        """Return the push configurations, after checking that the caller owns the task.

        Raises TaskNotFoundError if it does not.
        """
        configs = self._push()
        await self._agent.position(task_id, context.user.user_name)
        return configs

    @validate_request_params
    async def on_create_task_push_notification_config(
        self, params: TaskPushNotificationConfig, context: ServerCallContext
    ) -> TaskPushNotificationConfig:
        configs = self._push()
        after = await self._agent.position(params.task_id, context.user.user_name)
        configs.check(params)
        config = normalize_push_notification_config(params.task_id, params)
        await self._store(config, after, context)
        return config

    @validate_request_params
    async def on_get_task_push_notification_config(
        self, params: GetTaskPushNotificationConfigRequest, context: ServerCallContext
    ) -> TaskPushNotificationConfig:
        configs = await self._configs_for(params.task_id, context)
        with a2a_errors():
            found = await configs.find(params.task_id, params.id)
        if found is None:
            raise TaskNotFoundError("the task has no such configuration for push notifications")
        return found.config

    @validate_request_params
    async def on_list_task_push_notification_configs(
        self, params: ListTaskPushNotificationConfigsRequest, context: ServerCallContext
    ) -> ListTaskPushNotificationConfigsResponse:
        configs = await self._configs_for(params.task_id, context)
        with a2a_errors():
            found = [
                config
                for config in await configs.list(params.task_id)
                if config.id > params.page_token
            ]
        page = found[: params.page_size] if params.page_size > 0 else found
        return ListTaskPushNotificationConfigsResponse(
            configs=page, next_page_token=page[-1].id if page != found else ""
        )

    @validate_request_params
    async def on_delete_task_push_notification_config(
        self, params: DeleteTaskPushNotificationConfigRequest, context: ServerCallContext
    ) -> None:
        configs = await self._configs_for(params.task_id, context)
        with a2a_errors():
            await configs.delete(params.task_id, params.id)


def _user_of(context: ServerCallContext) -> str:
    """Return the broker's name for the authenticated caller, or "" if it is anonymous."""
    credentials = context.state.get("auth")
    return credentials.name if isinstance(credentials, BrokerUser) else ""
