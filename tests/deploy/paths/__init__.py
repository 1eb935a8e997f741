"""Clients on each path to a cluster, during each fault."""
