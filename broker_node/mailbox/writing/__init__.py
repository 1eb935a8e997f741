"""How messages enter and leave a mailbox.

Begin with admission.py and writer.py, which are the path of a SEND.

    entering      admission, screening, capacity, writer, mixed_sends, sends, delay_queue
    duplicates    idempotency, id_mover, older_ids, opened_tasks
    passing on    transfers, transfer_queue, restored_transfers, dead_letters
    leaving       deleter, replaced, retention, reclaimer, expired_rows, deletion_log
    other rows    files, unused, staged_rows
"""
