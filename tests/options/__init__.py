"""The table of docs/reference/options.md: each option of a message, with each event of its life."""
