"""How messages enter and leave a mailbox.

Begin with admission.py and writer.py, which are the path of a SEND.

    entering      admission, screening, guarding, writer, mixed_sends, delay_queue
    duplicates    id_mover, opened_tasks
    passing on    transfers, transfer_queue, restored_transfers
    leaving       deleter, retention, expired_rows
"""
