"""What a fleet of agents costs. See __main__.py."""
