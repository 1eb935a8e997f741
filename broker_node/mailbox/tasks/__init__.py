"""Tasks, task groups and live output."""
