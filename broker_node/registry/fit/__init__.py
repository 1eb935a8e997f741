"""Which agents fit a description. Decision 0142 has the reasons."""
