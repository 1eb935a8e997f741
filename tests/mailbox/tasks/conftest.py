"""The fixture for the tests of subtasks, questions, files and reruns."""

from collections.abc import Iterator

import pytest

from tests.mailbox.tasks.task_mailboxes import TaskMailboxes


@pytest.fixture(
    params=[False, pytest.param(True, marks=pytest.mark.slow)], ids=["server", "cluster"]
)
def desk(request: pytest.FixtureRequest) -> Iterator[TaskMailboxes]:
    with TaskMailboxes(request.param) as desk:
        yield desk
