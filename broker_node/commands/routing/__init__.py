"""Chooses the agent for a request that describes it. docs/design/routing.md#selection has the rules and their reasons."""
