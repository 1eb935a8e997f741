"""Definitions that all programs agree on: settings, limits, ports, feature levels and editions."""
