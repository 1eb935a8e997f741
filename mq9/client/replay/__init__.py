"""The rules of replay, as a state machine without I/O. docs/design/replay.md has the reasons.

machine.py              when a call executes, gets its outcome, or pauses the task. Start here
calls.py                a call of the present run, and how it can differ from a record
journal.py              the rows of earlier runs, and the records that they describe
matching.py             the four rules that decide which record belongs to a call
lockstep.py             whether the order of calls says anything about their identity
peers.py                what the arguments of the records with one name say about a call
displaced.py            the records that a later call can fit better
index.py                the lookups of unclaimed records
repairs.py              the decisions of operators
retries.py              which errors run again after a failed attempt
notices.py              the places where a function has left the contract of replay
reports.py              the texts of pauses and warnings
stored_errors.py        exceptions as JSON; classes.py finds their classes again
unordered_journal.py    reads journals of format 1
"""
