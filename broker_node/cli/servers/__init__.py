"""The commands that run a server, and its start in a container."""
