"""A partition's part in routing by capability: the recorded choices, and the next agent."""
