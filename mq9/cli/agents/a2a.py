"""`mq9 a2a`: the gateway that gives A2A clients an HTTP address for agents with only a mailbox."""

import dataclasses
import logging
import os
import sys
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Annotated
from urllib.parse import quote

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.common.config.settings import is_local
from mq9.common.net.networks import parse_networks

if TYPE_CHECKING:
    from mq9.client.client import Client
    from mq9.client.transport.connection import ConnectOptions
    from mq9.integrations.a2a.push_configs import PushConfigs

app = Verbs(help="Run an HTTP gateway that serves agents to A2A clients.")


@command(app, "a2a")
async def a2a(
    session: Session,
    names: Annotated[
        tuple[str, ...], argument("Names of registered agents. The gateway serves no others.")
    ],
    host: Annotated[str, option(help="Listen address.")] = "127.0.0.1",
    port: Annotated[int, option(help="Listen port; 0: any free port.")] = 8010,
    url: Annotated[
        str,
        option(
            help="Public URL, if clients reach the gateway through a proxy.", show_default=False
        ),
    ] = "",
    https_cert: Annotated[
        str, option(help="Certificate (PEM) for HTTPS.", show_default=False)
    ] = "",
    https_key: Annotated[
        str, option(help="Private key (PEM) of --https-cert.", show_default=False)
    ] = "",
    is_open: Annotated[
        bool, option("--open", help="Allow unauthenticated access from other machines.")
    ] = False,
    push_networks: Annotated[
        str,
        option(
            help="Private networks that push notifications may reach: 10.0.0.0/8,localhost.",
            show_default=False,
        ),
    ] = "",
) -> None:
    """Run an HTTP gateway that serves agents to A2A clients.

    The agents need no address, and can be offline: their mailboxes keep the requests. If the broker
    needs credentials, the clients of the gateway need them too.
    """
    _silence_sdk()
    from mq9.integrations.a2a.callers import Callers  # noqa: PLC0415  # needs the extra `a2a`
    from mq9.integrations.a2a.gateway import gateway  # noqa: PLC0415
    from mq9.integrations.a2a.http_server import HttpServer  # noqa: PLC0415
    from mq9.integrations.a2a.push_sender import push_notifications  # noqa: PLC0415

    async def start_push(mail_address: str) -> PushConfigs | None:
        own_client = await stack.enter_async_context(session.client())
        return await stack.enter_async_context(
            push_notifications(own_client, mail_address, networks)
        )

    networks = parse_networks(push_networks, "--push-networks")
    if host in ("0.0.0.0", "::") and not url:  # noqa: S104  # compares, and does not listen
        raise click.UsageError(
            "--url is missing: the cards of the agents need an address that clients can reach"
        )
    server = HttpServer(host, port, https_cert, https_key)
    url = url.rstrip("/") or server.url
    async with session.client() as client, AsyncExitStack() as stack:
        is_unprotected = not is_local(host) and not client.needs_credentials
        if is_unprotected and not is_open:
            raise click.UsageError(
                "the broker needs no credentials: use --open to let everybody use the agents"
            )
        make_client = partial(_client_for_caller, session)
        output_client = await stack.enter_async_context(session.client())
        application = await gateway(
            client, names, url, partial(Callers, make_client), start_push, output_client
        )
        for name in names:
            # Without the last slash, the JavaScript SDK would look for the card at the root.
            output.line(f"{name}: {url}/{quote(name)}/")
        sys.stdout.flush()
        await server.run(application)


def _silence_sdk() -> None:
    """Turn off the output of the A2A SDK. Call this before the SDK is imported."""
    # With its instrumentation, the SDK prints a warning.
    os.environ.setdefault("OTEL_INSTRUMENTATION_A2A_SDK_ENABLED", "false")
    # Clients could fill the log with their invalid requests.
    logging.getLogger("a2a").setLevel(logging.CRITICAL)


def _client_for_caller(session: Session, credentials: ConnectOptions | None) -> Client:
    """Return a client with the credentials of a caller, or with those of the gateway for None."""
    from mq9.client.client import Client  # noqa: PLC0415  # a third of the start-up time
    from mq9.client.transport.connection import redacted, server_list  # noqa: PLC0415

    if credentials is None:
        return session.client()
    without_login = dataclasses.replace(
        session,
        user="",
        password="",
        password_file="",
        token="",
        token_file="",
        creds="",
        tls_cert="",
        tls_key="",
    )
    options = without_login.connect_options()
    options.update(credentials)
    options["reconnect_attempts"] = 0
    return Client([redacted(url) for url in server_list(session.server)], **options)
