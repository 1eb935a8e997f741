"""Random work on tasks, with crashes of workers and of the broker: the replies must be those of the oracle."""

from typing import Final

from hypothesis import strategies as st

from tests.fuzz.seeds import machine_test
from tests.mailbox.tasks.task_machine import TaskMachine

OUTCOMES: Final = st.sampled_from(("done", "retry", "release", "dead", "working"))


test_tasks_behave_like_the_oracle = machine_test(TaskMachine, steps=40)
