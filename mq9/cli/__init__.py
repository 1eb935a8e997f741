"""The command line: `mq9 NOUN [VERB]`.

`__main__.py` is the entry point, and `root.py` has the table of nouns. Each noun (`mailbox`,
`send`, ...) has one module, in a folder with its helpers and related nouns. `common/` serves all.

The module of a noun is imported when the noun is used. `mq9 --help` imports all of them, so they
import slow modules, such as the client and asyncio, inside their functions. The docstring of a
command is the text of its `--help`.
"""
