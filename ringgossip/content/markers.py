"""Recognise markers, such as `step-5.done`.

A program touches it after its checkpoint, so it is usually the newest file of its folder. But no job can
resume from it. So whatever picks, counts or keeps the newest checkpoints must pass over markers.
"""

from ringgossip.content.record import Record


def is_marker_file(kind: str, size: int) -> bool:
    """Return whether a file of this kind and size is a marker."""
    return kind == "models" and size == 0


def is_marker(record: Record) -> bool:
    """Return whether a version, or the last one of an ended name, is a marker."""
    return is_marker_file(record.kind, record.size)


def is_marker_for_data(new: Record, old: Record) -> bool:
    """Return whether `new` is a marker, and so cannot replace `old`, which is none."""
    return is_marker(new) and not is_marker(old)
