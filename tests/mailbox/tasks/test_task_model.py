"""Random work on tasks, with crashes of workers and of the broker: the replies must be those of the oracle."""

from tests.fuzz.seeds import machine_test
from tests.mailbox.tasks.task_machine import TaskMachine

test_tasks_behave_like_the_oracle = machine_test(TaskMachine, steps=40)
