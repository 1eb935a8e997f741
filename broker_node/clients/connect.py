"""The options of CONNECT. All are optional, unknown ones are ignored, and null means absent."""

import msgspec

from mq9.common.files.json_depth import shallow
from mq9.nats.frames import PARSER_ERROR, ProtocolError


class ConnectOptions(msgspec.Struct, frozen=True, gc=False):
    """A client's options. As in nats-server, `verbose`, `pedantic` and `echo` default to on."""

    verbose: bool | None = None
    pedantic: bool | None = None
    echo: bool | None = None
    headers: bool | None = None
    no_responders: bool | None = None
    tls_required: bool | None = None
    user: str | None = None
    password: str | None = msgspec.field(name="pass", default=None)
    auth_token: str | None = None
    nkey: str | None = None
    jwt: str | None = None
    sig: str | None = None
    name: str | None = None
    lang: str | None = None
    version: str | None = None
    protocol: int | None = None

    @property
    def is_verbose(self) -> bool:
        """Whether the server replies +OK to every valid frame."""
        return self.verbose is not False

    @property
    def is_pedantic(self) -> bool:
        """Whether the server checks published subjects and reports invalid ones."""
        return self.pedantic is not False

    @property
    def wants_echo(self) -> bool:
        """Whether the client receives its own messages."""
        return self.echo is not False


_decode = msgspec.json.Decoder(ConnectOptions).decode


def decode(body: bytes) -> ConnectOptions:
    """Decode the JSON object of a CONNECT. Raises ProtocolError if the body is not valid."""
    try:
        return _decode(shallow(body))
    except (msgspec.DecodeError, UnicodeDecodeError) as failure:
        raise ProtocolError(PARSER_ERROR) from failure
