"""Reads and downloads descriptions of agents, for the command line."""
