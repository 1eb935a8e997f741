"""Tests of the rights, shares and turns of consumers."""
