"""The state in memory that a `Mailbox` (model.py) holds, with its transitions. No IO.

Reading, writing and tasks all look at this state, so it lies below them.

    consumer groups    group, delivery, filters, reserved, pace
    tasks              task_record, approvals, questions, task_options, wait_terms
    waiting requests   fetch_request, parking, task_watch
"""
