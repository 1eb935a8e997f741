"""The life of a process: its start and stop, logs, traces and garbage collection."""
