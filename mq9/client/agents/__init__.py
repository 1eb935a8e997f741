"""Runs the functions of an application as workers, and keeps its agents registered."""
