"""The workload of the mailbox model, on a mailbox whose messages move to tiny archived blocks, and from there to S3."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule

from tests.mailbox.archiving_broker import ArchivingBroker
from tests.mailbox.mailbox_machine import IDS, WINDOW_S, MailboxMachine
from tests.mailbox.oracle import Fetch
from tests.support.s3 import BUCKET


class ArchiveMachine(MailboxMachine):
    """The archive changes where messages are, and nothing that a client can see."""

    broker: ArchivingBroker

    def make_broker(self) -> Any:
        return ArchivingBroker(self.directory, sync=False, dedup_window_s=WINDOW_S)

    @initialize()
    def create(self) -> None:
        self.clients = [self.broker.client() for _ in range(3)]
        for name in ("box", "other"):
            assert self.command(0, "MAILBOX.CREATE", {"name": name, "storage": "archive"})["is_new"]

    @rule()
    def archive(self) -> None:
        self.broker.archive()

    @rule(msg_id=IDS, iterations=st.integers(0, 4))
    def delete_during_archiving(self, msg_id: int, iterations: int) -> None:
        """The message may be in a block that is not durable yet."""
        self.broker.begin_to_archive()
        for _ in range(iterations):
            self.broker.loop.turn()
        self.delete(msg_id)


class S3Machine(ArchiveMachine):
    """The same with contents that are only in S3."""

    def make_broker(self) -> Any:
        url = f"s3://{BUCKET}/{self.directory.name}"
        return ArchivingBroker(self.directory, sync=False, dedup_window_s=WINDOW_S, archive=url)

    def command(
        self, owner: int, command: str, body: bytes | dict[str, Any] = b"", header: bytes = b""
    ) -> dict[str, Any]:
        return self.broker.call(self.clients[owner], command, body, header)

    def limited(self, fetch: Fetch, count: int) -> Fetch:
        """A group gets the messages before the first one that must be downloaded, if there are any."""
        return replace(fetch, count=count or fetch.count)

    @rule()
    def upload(self) -> None:
        self.broker.upload()


TestArchive = pytest.mark.slow(ArchiveMachine.TestCase)
# the model of test_model.py with other storage
TestArchive.settings = settings(stateful_step_count=40, max_examples=50)
TestS3 = pytest.mark.slow(pytest.mark.usefixtures("s3_environment")(S3Machine.TestCase))
# each broker creates a client for S3, which takes 0.3 s
TestS3.settings = settings(stateful_step_count=60, max_examples=10)
