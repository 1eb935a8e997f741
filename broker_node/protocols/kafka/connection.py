"""One connection of a Kafka client: reads a request, replies, and only then reads the next one.

A client that needs no credentials, or has a certificate, is logged in at once. Any other client may
only ask for versions and authenticate with SASL. After the login, relay.py can pass a request to
another broker. Otherwise `process` calls its handler.
"""

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

from broker_node.core import Identity, PendingLogin
from broker_node.core.listeners import ConnectOptions, Refusal, may_be_header, options_of
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.codec import Encoded, ProtocolError, encode
from broker_node.protocols.kafka.long_requests import LongRequest
from broker_node.protocols.kafka.messages import (
    API_VERSIONS,
    PRODUCE,
    CreateTopicsRequest,
    DescribeConfigsRequest,
    DescribeGroupsRequest,
    ErrorCode,
    FetchRequest,
    FindCoordinatorRequest,
    HeartbeatRequest,
    InitProducerIdRequest,
    JoinGroupRequest,
    LeaveGroupRequest,
    ListGroupsRequest,
    ListOffsetsRequest,
    MetadataRequest,
    MetadataResponse,
    OffsetCommitRequest,
    OffsetFetchRequest,
    ProduceRequest,
    Request,
    SaslAuthenticateRequest,
    SaslAuthenticateResponse,
    SaslHandshakeRequest,
    SaslHandshakeResponse,
    SyncGroupRequest,
    api_versions,
    encode_reply,
    parse_request,
)
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    KAFKA_IDLE_S,
    KAFKA_LOGIN_BYTES_MAX,
    KAFKA_LOGIN_S,
    KAFKA_REQUEST_BYTES_MAX,
    KAFKA_TRANSFER_S,
)

if TYPE_CHECKING:
    from broker_node.protocols.kafka.server import KafkaServer

log = logging.getLogger("mq9.kafka")

_MECHANISMS: Final = ["PLAIN", "OAUTHBEARER"]
_TOPICS_PER_SLICE: Final = internal_bound("kafka.connection.topics_per_slice", 256)
_SIZE_BYTES: Final = 4


class Connection:
    """The requests of one client."""

    def __init__(
        self,
        server: KafkaServer,
        client: KafkaClient,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        self.client = client
        self.held_bytes = 0  # of the request or the reply that is in memory
        self.is_open = False  # the client needs no credentials, or has sent valid ones
        # Exists while a request is processed, so that a stopping server can wait for its reply.
        self.replied: asyncio.Future[None] | None = None
        self._server = server
        self._reader = reader
        self._writer = writer
        self._mechanism = ""

    async def run(self) -> None:
        """Serve the client until it disconnects, breaks a rule or loses its access.

        This ends only with OSError, EOFError, TimeoutError, ProtocolError or a cancellation.
        """
        async with asyncio.timeout(KAFKA_LOGIN_S) as login:
            # The first attempt has no credentials, but perhaps a certificate.
            identity = await self._verify(ConnectOptions())
            while True:
                if identity is not None:
                    self.client.begin(identity)
                    identity = None
                    self.is_open = True
                    self._server.on_authenticated(self)
                    login.reschedule(None)
                frame = await self._read()
                # This request could not get its reply, so it must have no effect.
                if self._server.is_closing:
                    continue
                request = parse_request(frame)
                if self.is_open and not self.client.is_current():
                    raise ProtocolError("the credentials are not valid any more")
                if isinstance(request.body, SaslAuthenticateRequest):
                    identity = await self._log_in(request)
                else:
                    await self._serve(request, frame)

    async def _serve(self, request: Request, frame: bytes) -> None:
        replied = self.replied = asyncio.get_running_loop().create_future()
        try:
            await self._write(await self._reply(request, frame))
        finally:
            self.replied = None
            replied.set_result(None)

    @property
    def has_ended(self) -> bool:
        """Whether one side has closed the connection."""
        return self._reader.at_eof() or self._writer.is_closing()

    def abort(self) -> None:
        """Close now, without the bytes that wait."""
        self._writer.transport.abort()

    # --- Bytes ------------------------------------------------------------------------------------

    async def _read(self) -> bytes:
        """Return the next request, without its size. Only a Produce may be large."""
        async with asyncio.timeout(KAFKA_IDLE_S):
            start = await self._reader.readexactly(_SIZE_BYTES)
        if may_be_header(start):  # as a size, it would be above 200 MB
            raise ProtocolError(f"{Refusal.UNEXPECTED_PROXY_HEADER.value}, or a second one")
        size = int.from_bytes(start, "big", signed=True)
        if size < 0 or (size > KAFKA_LOGIN_BYTES_MAX and not self.is_open):
            raise ProtocolError(f"a request of {size} bytes")
        bytes_max = self._server.producers.batch_bytes_max
        self._server.hold(self, min(size, bytes_max))
        async with asyncio.timeout(KAFKA_TRANSFER_S):
            if size > bytes_max:
                return await LongRequest(self._reader, size, bytes_max).read()
            frame = await self._reader.readexactly(size)
        api = int.from_bytes(frame[:2], "big")
        if size > KAFKA_REQUEST_BYTES_MAX and api != PRODUCE:
            raise ProtocolError(f"a request of {size} bytes")
        return frame

    async def _write(self, data: bytes) -> None:
        """Send a reply, and wait until the socket has accepted it."""
        if self._writer.is_closing():  # uvloop would raise RuntimeError
            raise ConnectionResetError
        self._server.hold(self, len(data))
        self._writer.write(data)
        async with asyncio.timeout(KAFKA_TRANSFER_S):
            await self._writer.drain()
        self.held_bytes = 0

    # --- Credentials ------------------------------------------------------------------------------

    async def _log_in(self, request: Request) -> Identity | None:
        """Check the credentials of a SaslAuthenticate, and reply."""
        options = _parse_credentials(self._mechanism, request.body.credentials)
        identity = await self._verify(options)
        if identity is None:
            await self._server.delay_error(
                self.client, hash((options.user, options.password, options.auth_token))
            )
            log.warning("a Kafka client from %s sent wrong credentials", self.client.address)
            failed = SaslAuthenticateResponse(
                ErrorCode.SASL_AUTHENTICATION_FAILED, "wrong credentials"
            )
            await self._write(encode_reply(request, failed))
            raise ProtocolError("wrong credentials")
        await self._write(encode_reply(request, SaslAuthenticateResponse(ErrorCode.NONE, None)))
        return identity

    async def _verify(self, options: ConnectOptions) -> Identity | None:
        """Return the identity of the client, or None if its credentials are wrong."""
        result = self._server.auth.authenticate(
            options, "", self._writer.get_extra_info("peercert")
        )
        if not isinstance(result, PendingLogin):
            return result
        verified: asyncio.Future[Identity | None] = asyncio.get_running_loop().create_future()

        def on_verified(identity: Identity | None) -> None:
            if not verified.done():
                verified.set_result(identity)

        self._server.broker.access.finish_login(
            result, self.client.network, on_verified, lambda: not verified.done()
        )
        return await verified

    # --- Requests ---------------------------------------------------------------------------------

    async def _reply(self, request: Request, frame: bytes) -> bytes:
        """The encoded reply of this broker, or of another one with the same address."""
        await self.client.on_request(request)
        relay = self._server.relay
        if relay is not None and self.is_open:
            relayed = await relay.ask(self, request, frame)
            if relayed is not None:
                return relayed
        reply = await self._process(request)
        if isinstance(reply, MetadataResponse):
            return await _encode_metadata(request, reply)
        return encode_reply(request, reply)

    async def _process(self, request: Request) -> tuple[Any, ...]:
        """Return this broker's reply. Only the first two kinds of requests need no login."""
        body = request.body
        if request.api == API_VERSIONS:
            return api_versions(request)
        if isinstance(body, SaslHandshakeRequest):
            self._mechanism = body.mechanism
            is_known = body.mechanism in _MECHANISMS
            return SaslHandshakeResponse(
                ErrorCode.NONE if is_known else ErrorCode.UNSUPPORTED_SASL_MECHANISM, _MECHANISMS
            )
        if not self.is_open:
            raise ProtocolError("a request without authentication")
        return await process(self._server, self.client, body)


async def process(server: KafkaServer, client: KafkaClient, body: Any) -> tuple[Any, ...]:  # noqa: C901  # a table
    """The reply to a request of a client that has authenticated, here or at another broker."""
    topics = server.topics
    groups = server.groups
    match body:
        case FetchRequest():
            return await topics.fetch(client, body)
        case MetadataRequest():
            return await topics.metadata(client, body)
        case ListOffsetsRequest():
            return await topics.list_offsets(client, body)
        case FindCoordinatorRequest():
            return groups.find_coordinator(body)
        case OffsetCommitRequest():
            return await groups.commit_offsets(client, body)
        case OffsetFetchRequest():
            return groups.fetch_offsets(client, body)
        case HeartbeatRequest():
            return groups.heartbeat(client, body)
        case JoinGroupRequest():
            return await groups.join(client, body)
        case SyncGroupRequest():
            return await groups.sync(client, body)
        case LeaveGroupRequest():
            return groups.leave(client, body)
        case ListGroupsRequest():
            return await server.group_reports.list_groups(client, body)
        case DescribeGroupsRequest():
            return await server.group_reports.describe(client, body)
        case CreateTopicsRequest():
            return await server.new_topics.create_all(client, body)
        case DescribeConfigsRequest():
            return await topics.describe_configs(client, body)
        case ProduceRequest():
            return await server.producers.produce(client, body)
        case InitProducerIdRequest():
            return server.producers.init(body)
    raise ProtocolError("a request that only the broker of the connection can process")


async def _encode_metadata(request: Request, reply: MetadataResponse) -> bytes:
    """The topic list is unbounded, so yield to the event loop while encoding it."""
    encoded: list[Any] = []
    for topic in reply.topics:
        encoded.append(Encoded(encode(topic, request.version, is_flexible=request.is_flexible)))
        if len(encoded) % _TOPICS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return encode_reply(request, reply._replace(topics=encoded))


def _parse_credentials(mechanism: str, credentials: bytes) -> ConnectOptions:
    """The credentials of SASL PLAIN (RFC 4616) or OAUTHBEARER (RFC 7628). Raises ProtocolError."""
    try:
        text = credentials.decode()
    except UnicodeDecodeError:
        raise ProtocolError("the credentials are not UTF-8") from None
    if mechanism == "PLAIN":
        _, _, rest = text.partition("\0")
        user, _, password = rest.partition("\0")
        return options_of(user, password)
    fields = [field.partition("=") for field in text.split("\1")]
    value = next((value for name, _, value in fields if name == "auth"), "")
    return ConnectOptions(auth_token=value.removeprefix("Bearer "))
