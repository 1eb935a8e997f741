"""The state of one run of a task: the history that it replays, its waits, and its requests to the broker. Start at run.py."""
