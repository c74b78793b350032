"""The oracle: a model of what users published and ended, against which the lifecycle guarantees are checked.

It shares no code with `protocol/`, so a wrong rule there cannot make itself look right.
`tests/simulation/test_oracle.py` enforces that.
"""

GUARANTEES = {
    "nothing_lost": "no deletion loses data that the user did not end",
    "epochs_kept": "a database that is recreated does not supersede the earlier one",
    "latest_counts": "the last deliberate publication counts, and nothing that ended comes back",
    "slow_served": "a slow node still gets checkpoints",
    "reports_true": "what a command reports is true",
    "space_returns": "what expired or was superseded leaves the disks, and `versions` keeps the rest",
    "folders_right": "inboxes, pointers, `by_node` and logs are delivered as promised",
    "saves_whole": "the readers of a mirror get no truncated file, and the last save or commit in the end",
}
