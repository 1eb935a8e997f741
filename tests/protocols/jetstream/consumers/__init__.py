"""Tests of the rights, shares and time slices of consumers."""
