"""Replica management: what this peer holds, who else holds it, repair of missing copies, and eviction.

Nothing here does I/O. A state machine gets the monotonic time as `now`, and returns `Out`: a list of effects,
such as messages to send and files to delete, which a driver carries out. One with timers has `next_wakeup`,
which says when to call its `wake`.

Each package imports only those above it in this list:

    holdings/        Who holds what?
    assignment/      Which nodes should download a version?
    removal/         When may this node delete a copy?
    history/         What becomes of an expired, overwritten or deleted file?
    redundancy/      Are there enough copies, and who makes another?
"""
