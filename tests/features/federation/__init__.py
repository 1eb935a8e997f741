"""Messages, tasks and searches between clusters."""
