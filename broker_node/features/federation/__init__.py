"""Federation: mailboxes and agents of other clusters. `federation.py` lists the parts; decision 0042 has the reasons."""
