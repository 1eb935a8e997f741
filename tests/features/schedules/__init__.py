"""Schedules: their times, their commands, and their runs across restarts and changes of the leader."""
