"""Requests for a capability."""
