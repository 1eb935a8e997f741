"""Tasks and task groups.

Begin with tasks.py, which turns events into changes of a task. state/task_record.py has its fields
and transitions, and task_store.py its rows. Most other files have one optional feature each.
"""
