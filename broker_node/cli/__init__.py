"""The commands of operators. The table in `mq9/cli/root.py` loads each by its name.

`mq9 --help` imports all of them, also without the extra `server`. So they import its packages, and
other slow modules, inside their functions.
"""
