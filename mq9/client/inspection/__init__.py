"""Everything that a replay reads from the program itself: its objects, stacks and source.

This package is frozen. It keeps programs of earlier releases working, and gets no further guess:
where intent is unknown, the task pauses. docs/design/replay.md#inspection lists what the other
clients read.

    step_functions    parameter names, texts and whole numbers in a closure, and the attributes that
                      name other objects. They are arguments. Release 0.7 stores them as `hint`
    added_fields      the fields of classes, so that a new field keeps the recorded outcome
    stacks            what tasks and threads wait for, loops over sets, and the calling line: to
                      suspend and stall at the right time, and to see a semaphore
    io_watch          whether a branch waits for I/O outside calls, which ends lockstep
    races, joins      which branches have ended, and who waits for them: to see a winner that I/O or
                      a release has chosen, and the reaction to an error
    source_blocks     the `with` and `try` statements around a frame: to see cleanup code, and the
                      extent of a native timeout. Only the records of an `except` clause can be
                      retired, and none without the source
    timers, timeouts, native_limits
                      native timeouts: to fire one around a single wait, and to report the others
    answer_use, call_sites, subclasses, set_fields
                      the use of an untyped answer; the classes and the set fields of a result
"""
