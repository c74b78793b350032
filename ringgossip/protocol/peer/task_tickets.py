"""Tickets that route the answer to a publication back to the task that made it, such as a rollback.

The driver's tickets are positive, so a task publishes with its own ticket negated.
"""


def publication_ticket_of(task_ticket: int) -> int:
    """Return the ticket with which a task publishes."""
    return -task_ticket


def is_from_task(publication_ticket: int) -> bool:
    """Return whether a task has made this publication."""
    return publication_ticket < 0


def task_ticket_of(publication_ticket: int) -> int:
    """Return the ticket of the task that has made this publication."""
    return -publication_ticket
