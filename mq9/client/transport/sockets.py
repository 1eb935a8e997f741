"""Opens a TCP socket to a host with several IP addresses, of which some can be dead.

This is Happy Eyeballs (RFC 8305). uvloop does not implement it, and asyncio joins the errors of
several addresses into one text, which hides a refused connection.
"""

import asyncio
import socket
from collections import deque
from ipaddress import ip_address
from typing import Any, Final

HEAD_START_S: Final = 0.25  # of each address before the next one


async def open_socket(host: str, port: int, attempt: int) -> socket.socket:
    """Return the first socket that connects.

    Each `attempt` begins with the next address, because a hung broker still accepts connections.
    Raises ConnectionRefusedError if any address has refused, and otherwise the first OSError.
    """
    waiting = deque(await _resolve(host, port))
    waiting.rotate(-attempt)
    running: set[asyncio.Task[socket.socket]] = set()
    failures: list[OSError] = []
    try:
        while waiting or running:
            if waiting:
                running.add(asyncio.create_task(_connect(*waiting.popleft())))
            done, _ = await asyncio.wait(
                running,
                timeout=HEAD_START_S if waiting else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            for task in done:
                running.remove(task)
                try:
                    return task.result()
                except OSError as failure:
                    failures.append(failure)
    finally:
        for task in running:
            task.cancel()
            if task.done() and not task.cancelled() and task.exception() is None:
                task.result().close()
    refusals = [each for each in failures if isinstance(each, ConnectionRefusedError)]
    raise refusals[0] if refusals else failures[0]


async def _resolve(host: str, port: int) -> list[tuple[int, Any]]:
    """Return the family and the socket address for each IP address of a host."""
    try:
        version = ip_address(host).version
    except ValueError:
        pass  # The host is a name. Only names need the resolver and its thread.
    else:
        return [(socket.AF_INET if version == 4 else socket.AF_INET6, (host, port))]
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError as failure:
        raise ConnectionError(f"{host} is no valid host name") from failure
    return list(dict.fromkeys((each[0], each[4]) for each in found))


async def _connect(family: int, address: Any) -> socket.socket:
    # asyncio sets TCP_NODELAY only if the socket names its protocol.
    opened = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        opened.setblocking(False)
        await asyncio.get_running_loop().sock_connect(opened, address)
    except BaseException:  # also after a cancellation, the socket must close
        opened.close()
        raise
    return opened
