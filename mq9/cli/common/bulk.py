"""Commands that act on several items: a failure of one item does not stop the others."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import click

from mq9.cli.common import exits, output
from mq9.errors import Mq9Error, error


class Bulk:
    """Collects the outcomes of a command that acts on several items.

    With `is_single`, the failure of the only item is the failure of the command.
    """

    def __init__(self, *, as_json: bool, is_single: bool = False) -> None:
        self.done: list[str | int] = []
        self.failures: list[tuple[str | int, Mq9Error]] = []
        self._as_json = as_json
        self._is_single = is_single

    @contextmanager
    def item(self, name: str | int) -> Iterator[None]:
        """Run the block under `guard`, and record the item as done if the block succeeds."""
        with self.guard(name):
            yield
            self.done.append(name)

    @contextmanager
    def guard(self, name: str | int) -> Iterator[None]:
        """Report an error of the block as that of this item, and continue."""
        try:
            yield
        except (Mq9Error, click.ClickException) as failure:
            if self._is_single:
                raise
            if isinstance(failure, Mq9Error):
                self.fail(name, failure)
            else:
                self.fail(name, error("INVALID_REQUEST", reason=failure.message))

    def fail(self, name: str | int, failure: Mq9Error) -> None:
        """Report the failure of an item."""
        self.failures.append((name, failure))
        if not self._as_json:
            output.note(f"error: {name}: {failure}")
            for extra in getattr(failure, "__notes__", ()):
                output.note(extra)

    def finish(self, fields: Mapping[str, object], text: str | None = None) -> None:
        """Print the result, and exit if an item has failed.

        The first failure decides the exit code, and gives the JSON its `error` and `code`.
        """
        if not self.failures:
            output.result({**fields}, text, as_json=self._as_json)
            return
        _, first = self.failures[0]
        failed = [
            {"id": name, "error": failure.text, "code": failure.code}
            for name, failure in self.failures
        ]
        output.result(
            {**fields, "error": first.text, "code": first.code, "failed": failed},
            text,
            as_json=self._as_json,
        )
        sys.exit(exits.exit_code(first))
