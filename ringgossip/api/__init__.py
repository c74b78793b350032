"""The API that programs call. Each verb is declared once, in `verbs.py`.

The blocking client, the embedded peer, the control socket's dispatch and its argument checks all follow from
that declaration. Trainers import this package in every worker process, so it must stay quick to import: no
trio, dataclasses, inspect or pathlib at module level.
"""
