"""The part of grpcio that the meta service and its clients use, on simulated connections.

Each call has a connection of its own, whose packets are the request, and then the replies and the
status. So a call can overtake an earlier one, and a request can arrive after its deadline.
The handlers and the interceptors are the real ones, and all messages are serialized.
"""

import asyncio
import inspect
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

import grpc

from tests.cluster.whole.network import NETWORK, Address, Endpoint, Signal
from tests.cluster.whole.world import WORLD

log = logging.getLogger("simulation")

Metadata = Sequence[tuple[str, str]]


class _Request(NamedTuple):
    """It also serves as the `HandlerCallDetails`."""

    method: str
    invocation_metadata: Metadata
    body: bytes


class _Headers(NamedTuple):
    metadata: Metadata


class _Status(NamedTuple):
    code: grpc.StatusCode
    details: str = ""
    trailers: Metadata = ()


_BROKEN = _Status(grpc.StatusCode.UNAVAILABLE, "the connection was refused or closed")
_TOO_LATE = _Status(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")


class _CallError(grpc.aio.AioRpcError):  # type: ignore[misc]  # grpc has no types
    """The error of a call of either kind of channel."""

    def __init__(self, status: _Status) -> None:
        trailers = grpc.aio.Metadata(*status.trailers)
        super().__init__(status.code, grpc.aio.Metadata(), trailers, status.details)

    def trailing_metadata(self) -> Metadata:
        return tuple(super().trailing_metadata())


grpc.Call.register(_CallError)


def _address(target: str) -> Address:
    ip, _, port = target.removeprefix("ipv4:").partition(":")
    return ip, int(port)


# --- Clients --------------------------------------------------------------------------------------


class _Call:
    """A call with one request. `on_input` runs when `take` may have something new."""

    def __init__(self, channel: Channel, request: _Request, timeout_s: float | None) -> None:
        self.on_input: Callable[[], object] = lambda: None
        self.headers: Metadata = ()
        self._endpoint = NETWORK.connect(*channel.address)
        self._endpoint.on_input = lambda: self.on_input()  # noqa: PLW0108  # it is replaced
        self._endpoint.send(request)
        if timeout_s is not None:
            WORLD.after(timeout_s, self.end, _TOO_LATE)

    def end(self, status: _Status) -> None:
        if self._endpoint.is_open:
            self._endpoint.close()
            self._endpoint.inbox.append(status)
            self.on_input()

    def cancel(self) -> None:
        self.end(_Status(grpc.StatusCode.CANCELLED))

    def take(self) -> Any:
        """Return the next reply, EOF after the last one, or None if nothing has arrived yet."""
        inbox = self._endpoint.inbox
        while inbox:
            packet = inbox.popleft()
            if isinstance(packet, bytes):
                return packet
            if isinstance(packet, _Headers):
                self.headers = packet.metadata
            elif packet is not Signal.ACCEPTED:
                self._endpoint.close()
                status = packet if isinstance(packet, _Status) else _BROKEN
                if status.code is not grpc.StatusCode.OK:
                    raise _CallError(status)
                return grpc.aio.EOF
        return None


class _AsyncCall:
    """A call of `grpc.aio`."""

    def __init__(self, call: _Call, parse: Callable[[bytes], Any]) -> None:
        self._call, self._parse = call, parse
        self._has_input = asyncio.Event()
        self.cancel = call.cancel
        call.on_input = partial(asyncio.get_running_loop().call_soon, self._has_input.set)

    async def read(self) -> Any:
        while (reply := self._call.take()) is None:
            self._has_input.clear()
            await self._has_input.wait()
        return reply if reply is grpc.aio.EOF else self._parse(reply)

    async def initial_metadata(self) -> Metadata:
        return self._call.headers

    def __await__(self) -> Generator[Any, None, Any]:
        return self.read().__await__()

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (reply := await self.read()) is not grpc.aio.EOF:
            yield reply


class Channel(ABC):
    """What both kinds of channel share."""

    def __init__(self, target: str, _options: object = ()) -> None:
        self.address = _address(target)

    def unary_unary(self, method: str, serialize: Any, parse: Any) -> Any:
        def start(request: Any, timeout: float | None, metadata: Metadata) -> Any:
            call = _Call(self, _Request(method, metadata, serialize(request)), timeout)
            return self._result(call, parse)

        return start

    @abstractmethod
    def _result(self, call: _Call, parse: Callable[[bytes], Any]) -> Any:
        """Return the reply of a call: a blocking channel waits for it, an async one does not."""


class AsyncChannel(Channel):
    """A channel of `grpc.aio`."""

    unary_stream = Channel.unary_unary

    def _result(self, call: _Call, parse: Callable[[bytes], Any]) -> Any:
        return _AsyncCall(call, parse)

    def get_state(self) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY

    async def close(self) -> None:
        """Its owner has cancelled the calls."""


class BlockingChannel(Channel):
    """A channel whose calls block their thread. One thread uses it, and any may close it."""

    _latest: _Call | None = None

    def _result(self, call: _Call, parse: Callable[[bytes], Any]) -> Any:
        self._latest, thread = call, WORLD.thread
        call.on_input = thread.wake
        try:
            while (reply := call.take()) is None:
                thread.wait()
        finally:
            call.on_input = lambda: None
            call.cancel()
        return parse(reply)

    def close(self) -> None:
        if self._latest is not None:
            self._latest.cancel()


# --- Servers --------------------------------------------------------------------------------------


class _Aborted(BaseException):
    """A handler has ended its call."""


class _Context:
    """The `ServicerContext` of one call."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint

    async def abort(self, code: grpc.StatusCode, details: str, trailers: Metadata = ()) -> NoReturn:
        self._endpoint.send(_Status(code, details, trailers))
        raise _Aborted

    async def send_initial_metadata(self, metadata: Metadata) -> None:
        self._endpoint.send(_Headers(metadata))


async def _stream_of(request: object) -> AsyncIterator[object]:
    yield request


class Server:
    """A server of `grpc.aio`."""

    def __init__(self, options: object, interceptors: Sequence[Any]) -> None:
        self._interceptors = interceptors
        self._loop = asyncio.get_running_loop()
        self._address: Address = ("", 0)
        self._handlers: Any = None
        self._calls: dict[Endpoint, asyncio.Task[None]] = {}

    def add_generic_rpc_handlers(self, handlers: Sequence[Any]) -> None:
        [self._handlers] = handlers

    def add_insecure_port(self, address: str) -> int:
        self._address = _address(address)
        return self._address[1]

    async def start(self) -> None:
        def accept(endpoint: Endpoint) -> None:
            endpoint.on_input = partial(self._loop.call_soon, self._read, endpoint)

        NETWORK.listen(self._address, accept)

    async def stop(self, grace_s: float) -> None:
        NETWORK.stop_listening(self._address)
        if self._calls:
            await asyncio.wait(self._calls.values(), timeout=grace_s)
        for call in self._calls.values():
            call.cancel()

    def _read(self, endpoint: Endpoint) -> None:
        packet = endpoint.inbox.popleft()
        if isinstance(packet, _Request):
            self._calls[endpoint] = self._loop.create_task(self._serve(endpoint, packet))
        elif endpoint in self._calls:  # The client has gone.
            self._loop.call_soon(self._calls[endpoint].cancel)

    async def _handler(self, position: int, request: _Request) -> Any:
        if position == len(self._interceptors):
            return self._handlers.service(request)
        continuation = partial(self._handler, position + 1)
        return await self._interceptors[position].intercept_service(continuation, request)

    async def _serve(self, endpoint: Endpoint, request: _Request) -> None:
        try:
            handler = await self._handler(0, request)
            message = (handler.request_deserializer or bytes)(request.body)
            method = handler.unary_unary or handler.unary_stream or handler.stream_stream
            argument = _stream_of(message) if handler.request_streaming else message
            result = method(argument, _Context(endpoint))
            if inspect.isasyncgen(result):
                async for reply in result:
                    endpoint.send(handler.response_serializer(reply))
            else:
                endpoint.send(handler.response_serializer(await result))
            endpoint.send(_Status(grpc.StatusCode.OK))
        except _Aborted:
            pass  # The status is sent.
        except Exception:  # grpcio logs it too, and keeps serving.
            log.exception("a bug in the handler of %s", request.method)
            endpoint.send(_Status(grpc.StatusCode.UNKNOWN))
        finally:
            del self._calls[endpoint]
            endpoint.close()
