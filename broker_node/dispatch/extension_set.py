"""The extensions of one broker, and the events that the broker passes to them."""

from collections.abc import Iterable, Iterator

from broker_node.base.subjects import COMMAND_PREFIX
from broker_node.commands.request import Route
from broker_node.dispatch.extension import Extension


class ExtensionSet:
    """The extensions of a broker, in the order of installed.py, in which they get each event."""

    def __init__(self, extensions: Iterable[Extension]) -> None:
        self._all = list(extensions)
        self.apis = [each.api for each in self if each.api is not None]
        self.request_prefixes = (
            COMMAND_PREFIX,
            *(prefix for api in self.apis for prefix in api.prefixes),
        )
        self.rewriter = next((each.rewriter for each in self if each.rewriter is not None), None)
        # These two calls are frequent, so they go only to the extensions that override them.
        self.on_writable = [
            each.on_client_writable for each in self if each.defines(Extension.on_client_writable)
        ]
        self.waiting_bytes = [
            each.waiting_bytes for each in self if each.defines(Extension.waiting_bytes)
        ]

    def __iter__(self) -> Iterator[Extension]:
        return iter(self._all)

    def resolve(self, subject: bytes) -> Route | None:
        """Return the route from the first extension that knows the subject, if any."""
        for extension in self._all:
            if (route := extension.resolve(subject)) is not None:
                return route
        return None
