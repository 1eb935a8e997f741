"""Finds the texts in a payload, for the content policy (broker_node/policy/) and the chat guard."""
