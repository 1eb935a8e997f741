"""Schedules: a mailbox gets a message or a task at the times of a cron expression."""
