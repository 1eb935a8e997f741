"""The tests. `support` holds what they share; every other folder tests one part of the product."""
