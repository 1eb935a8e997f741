"""Tasks as their caller sees them, and the conversion of their values to declared types. Start at task.py."""
