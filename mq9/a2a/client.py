"""The name under which programs of the published SDK create an agent that only sends."""

from mq9.a2a.agent import REQUEST_TIMEOUT_S, Mq9A2AAgent


class Mq9A2AClient(Mq9A2AAgent):
    """An `Mq9A2AAgent` that also takes its server as a positional argument."""

    def __init__(
        self, server: str | None = None, *, request_timeout: float = REQUEST_TIMEOUT_S
    ) -> None:
        super().__init__(server=server, request_timeout=request_timeout)
