"""The property test of replay: random programs on real clients, with the first run as the oracle."""
