"""A broker that archives messages when the test says so, in small blocks."""

import threading
from pathlib import Path
from typing import Any

from mq9.testing.broker import InProcessBroker, InProcessClient


class ArchivingBroker(InProcessBroker):
    """`archive`: the URL of an S3-compatible store."""

    def __init__(self, directory: Path | str | None = None, **settings: Any) -> None:
        super().__init__(
            directory,
            **{"archive_after_s": 0, "archive_upload_after_s": 0, "archive_block": 2, **settings},
        )
        self.forget()

    def forget(self) -> None:
        """Keep only about five contents in memory, so that many reads need the disk or the archive."""
        self.broker.contents.bytes_max = 1200

    def restart(self) -> None:
        super().restart()
        self.forget()

    def close(self) -> None:
        super().close()
        for thread in threading.enumerate():
            if thread.name.startswith("mq9-archive"):
                # it uses `random` to repeat a request, which would disturb the property test after
                # this one
                thread.join()

    def begin_to_archive(self) -> None:
        """Begin with the oldest messages, without waiting for the archiver's next round."""
        self.broker.partition.archiver.walk.repeat()
        self.broker.partition.archiver.step()

    def archive(self) -> None:
        """Archive everything that can be archived."""
        for _ in range(4):
            self.begin_to_archive()
            self.loop.run()

    def upload(self) -> None:
        """The same, and move all blocks to S3."""
        self.archive()
        uploader = self.broker.partition.uploader
        assert uploader is not None
        uploader.walk.repeat()
        uploader.step()
        self.loop.run_until(lambda: not uploader.is_busy)

    def call(
        self,
        client: InProcessClient,
        command: str,
        body: bytes | dict[str, Any] = b"",
        header: bytes = b"",
    ) -> dict[str, Any]:
        """Like `InProcessClient.command`, but wait for downloads."""
        reply = client.publish(command, body, header)
        self.loop.run_until(lambda: any(subject == reply for subject, _, _ in client.received))
        return client.decode(reply)
