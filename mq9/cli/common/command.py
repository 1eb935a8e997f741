"""Defines the commands: connection options, `--json`, errors and exit codes.

    @command(app, "info")
    async def info(session: Session, address: Annotated[str, argument("Mailbox address.")]) -> None:

adds the command `info` to the group `app`. It has the parameters of the function, and the options
of `Session`. The function can be synchronous or a coroutine. If it raises an `Mq9Error`, the
command prints it, and exits with the code from `exits.py`.
"""

import inspect
import os
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import exits, output
from mq9.cli.common.arguments import duration
from mq9.cli.common.connection import connection_values, context_option
from mq9.cli.common.parameters import Command, click_parameters, connection_option, option
from mq9.errors import Forbidden, Mq9Error, NotFound, RequestError, error
from mq9.protocol.address import own_letters_address

if TYPE_CHECKING:
    from mq9.client.client import Client
    from mq9.client.data.message import MailboxInfo
    from mq9.client.transport.connection import ConnectOptions

# The errors of a client that uses the name of an agent as the address of its private mailbox.
_ADDRESS_ERRORS: Final = frozenset({"FORBIDDEN", "MAILBOX_NOT_FOUND", "INVALID_ADDRESS"})

Json = Annotated[bool, option(help="Print JSON: one object, or one object per line.")]
Server = Annotated[
    str,
    connection_option(
        "--server",
        "-s",
        env=["MQ9_URL", "NATS_URL"],
        help="Server URL, or several separated by commas.",
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """The options of every command that connects to a broker."""

    server: Server = "nats://127.0.0.1:4222"
    user: Annotated[str, connection_option(env="MQ9_USER", help="User name.")] = ""
    password: Annotated[str, connection_option(env="MQ9_PASSWORD", help="Password.")] = ""
    token: Annotated[str, connection_option(env="MQ9_TOKEN", help="Token.")] = ""
    password_file: Annotated[
        str, connection_option(env="MQ9_PASSWORD_FILE", help="File with the password.")
    ] = ""
    token_file: Annotated[
        str, connection_option(env="MQ9_TOKEN_FILE", help="File with the token; it can change.")
    ] = ""
    creds: Annotated[
        str, connection_option(env=["MQ9_CREDS", "NATS_CREDS"], help="File with a NATS user's key.")
    ] = ""
    tenant: Annotated[
        str, connection_option(env="MQ9_TENANT", help="Work in this tenant, see `mq9 tenant`.")
    ] = ""
    tls_ca: Annotated[
        str, connection_option(env="MQ9_TLS_CA", help="Trusted certificates (PEM); enables TLS.")
    ] = ""
    tls_cert: Annotated[
        str, connection_option(env="MQ9_TLS_CERT", help="Client certificate (PEM).")
    ] = ""
    tls_key: Annotated[
        str, connection_option(env="MQ9_TLS_KEY", help="Private key (PEM) of --tls-cert.")
    ] = ""
    tls_first: Annotated[
        bool,
        connection_option(
            env=[], show_envvar=False, help="Start the TLS handshake before the server's INFO."
        ),
    ] = False
    announced_servers: Annotated[
        str,
        connection_option(
            env="MQ9_ANNOUNCED_SERVERS",
            help="Use of addresses that brokers announce: auto, follow or ignore.",
        ),
    ] = ""
    key_file: Annotated[
        str, connection_option(env="MQ9_KEY", help="Your key for sealed messages, see `mq9 key`.")
    ] = ""
    agents_file: Annotated[
        str, connection_option(env="MQ9_AGENTS", help="Agents' public keys, for sealed messages.")
    ] = ""
    timeout: Annotated[
        float, connection_option(env="MQ9_TIMEOUT", type=duration, help="Request timeout.")
    ] = 5.0
    json: Json = False

    def client(self) -> Client:
        """Return a client with these options: `async with session.client() as client`."""
        from mq9.client.client import Client  # noqa: PLC0415  # a third of the start-up time

        output.clean_logs()
        return Client(self.server, timeout_s=self.timeout, **self.connect_options())

    def connect_options(self) -> ConnectOptions:
        """Return these options in the form that the client accepts.

        A password or token overrules its file. Without any credentials, `operator_login.py`
        provides the token.
        """
        from mq9.cli.common.operator_login import token_for_command  # noqa: PLC0415  # needs the client

        secrets = (self.password, self.password_file, self.token_file, self.creds, self.tls_cert)
        has_login = self.user or any(secrets)
        return {
            "name": "mq9-cli",
            "user": self.user or None,
            "password": self.password or None,
            "password_file": None if self.password else self.password_file or None,
            "token": self.token or (None if has_login else token_for_command()),
            "token_file": None if self.token else self.token_file or None,
            "credentials": self.creds or None,
            "tenant": self.tenant or None,
            "key": self.key_file or None,
            "agents": self.agents_file or None,
            "connect_timeout_s": self.timeout,
            "tls_first": self.tls_first,
            "announced_servers": self.announced_servers,
            **self._tls_files(),
        }

    def _tls_files(self) -> ConnectOptions:
        """Return the paths of the TLS files, after checking that they can be loaded."""
        if not (self.tls_ca or self.tls_cert):
            return {}
        from mq9.common.net.certificates import Files, client_tls  # noqa: PLC0415  # only for TLS

        try:
            client_tls(Files(self.tls_cert, self.tls_key, self.tls_ca))
        except Mq9Error as failure:
            raise click.UsageError(f"cannot use the TLS files: {failure.text}") from None
        return {"tls_ca": self.tls_ca, "tls_cert": self.tls_cert, "tls_key": self.tls_key}


@dataclass(frozen=True, slots=True, kw_only=True)
class MailboxSession(Session):
    """The options of a command that reads a mailbox."""

    agent: Annotated[
        bool, option(help="ADDRESS names one of your agents: open its private mailbox.")
    ] = False

    @asynccontextmanager
    async def open(
        self, address: str | None, *, dead_letters: bool = False
    ) -> AsyncIterator[Client]:
        """Yield a client that can read the mailbox at `address`, if there is an address.

        With --agent, `address` names an agent of this user, and the client replaces it with the
        complete address in each request. With `dead_letters`, the name of an agent, or the address
        of a mailbox that keeps its own, stands for its dead letters.
        """
        if address is None and self.agent:
            raise click.UsageError("--agent needs the name of the agent")
        async with self.client() as client:
            if address is None:
                yield client
                return
            name = address.removesuffix(".dead") if dead_letters else address
            if self.agent:
                client.own_mailboxes[address] = await _private_address(
                    client, name, dead_letters=dead_letters
                )
            elif dead_letters and not await _open_own_letters(client, address) and name == address:
                await _open_dead_letters(client, address)
            try:
                yield client
            except Mq9Error as failure:
                is_about_address = failure.code in _ADDRESS_ERRORS
                if is_about_address and not self.agent and await own_mailbox(client, name):
                    output.note(
                        f"{name} is an agent of yours: its mailbox is private, and --agent opens it"
                    )
                raise


async def _private_address(client: Client, name: str, *, dead_letters: bool) -> str:
    """Return the complete address of an agent of this user, or that of its dead letters."""
    from mq9.protocol.agent_names import dead_letter_address  # noqa: PLC0415  # not for --help

    info = await own_mailbox(client, name)
    if info is None:
        reason = (
            f"the agent {name!r} has no mailbox, "
            "or it belongs to another agent key than that of this user"
        )
        raise error("INVALID_REQUEST", reason=reason)
    if not dead_letters:
        return info.mail_address
    address_of_letters = dead_letter_address if info.dead_letter else own_letters_address
    return address_of_letters(info.mail_address)


async def _open_own_letters(client: Client, address: str) -> bool:
    """Let `address` stand for the own dead letters of its mailbox, and return whether it has any.

    A mailbox that itself holds dead letters stands for those.
    """
    place = own_letters_address(address)
    # The command itself meets a lasting error again, and reports it with the user's address.
    with suppress(Forbidden, NotFound, RequestError):
        if not await client.query(place, limit=1):
            return False
        oldest = await client.query(address, from_id=1, limit=1)
        if not any("mq9-dead-letter-from" in each.headers for each in oldest):
            client.own_mailboxes[address] = place
            return True
    return False


async def _open_dead_letters(client: Client, name: str) -> None:
    """If `name` leads to an agent, let it stand for the dead letters of this agent."""
    from mq9.protocol.agent_names import dead_letter_address  # noqa: PLC0415  # not for --help

    # The command itself meets the same error and reports it, unless only INFO lacks a grant.
    with suppress(Forbidden, NotFound):
        info = await client.mailbox_info(name)
        dead_address = dead_letter_address(info.mail_address)
        without_owner_token = dead_address.partition("~")[0]
        if info.agent and without_owner_token == info.dead_letter:
            client.own_mailboxes[name] = dead_address


async def own_mailbox(client: Client, name: str) -> MailboxInfo | None:
    """Return the mailbox of the agent with this name or address, if the user's agent key has it."""
    from mq9.protocol.agent_names import address_of  # noqa: PLC0415  # --help does not need it

    found = await client.agent(name).find_mailbox()
    if found is None and address_of(name) == name:
        found = await client.agent(name, mailbox=name).find_mailbox()
    return found


CommandFunction = Callable[..., Coroutine[Any, Any, None] | None]


def command(group: click.Group, name: str) -> Callable[[CommandFunction], CommandFunction]:
    """Add a function to `group` as the command `name`.

    If the function has a parameter `session`, the fields of its type become options too.
    """

    def register(function: CommandFunction) -> CommandFunction:
        session = inspect.signature(function, eval_str=True).parameters.get("session")
        session_options = click_parameters(session.annotation) if session else []

        def run(**values: Any) -> None:
            with exit_on_error(as_json=values.get("json", False)):
                if session:
                    session_values = connection_values(session_options, values)
                    values["session"] = session.annotation(**session_values)
                coroutine = function(**values)
                if coroutine is not None:
                    import asyncio  # noqa: PLC0415  # 30 ms, which --help and completion save

                    from mq9.common.files.exact_json import keeping_all_digits  # noqa: PLC0415  # as above

                    # A command that runs a user's function, such as `work`, starts its own loop.
                    with keeping_all_digits():
                        asyncio.run(coroutine)

        parameters = [*click_parameters(function), *session_options]
        if session:
            parameters.append(context_option())
        group.add_command(Command(name, callback=run, params=parameters, help=function.__doc__))
        return function

    return register


@contextmanager
def exit_on_error(*, as_json: bool) -> Iterator[None]:
    """Print an error to standard error, or as JSON, and exit with its exit code."""
    try:
        yield
    except Mq9Error as failure:
        output.error(failure, as_json=as_json)
        sys.exit(exits.exit_code(failure))
    except UnicodeEncodeError as failure:
        # Python keeps the bytes of an argument that are not text, so that they can name a file.
        text = failure.object[:100].encode("ascii", "backslashreplace").decode()
        reason = f"this is not text in the encoding of the terminal: {text}"
        output.error(error("INVALID_REQUEST", reason=reason), as_json=as_json)
        sys.exit(exits.FAILED)
    except KeyboardInterrupt:
        sys.exit(exits.INTERRUPTED)
    except BrokenPipeError:
        # The reader of the pipe has ended.
        # Without the replacement, Python would fail again when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(exits.FAILED)
