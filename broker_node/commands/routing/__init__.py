"""Chooses the agent for a request that describes it. Decision 0141 has the rules and their reasons."""
