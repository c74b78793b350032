"""What becomes of a file that has expired, or was overwritten or deleted, and how does a user get it back?

`expiry.py` ends it. `undo_copies.py` keeps one step back of a model, whatever its size. `trash.py` keeps
the rest for a week, within a budget. `limits.py` and `order.py` decide for both which saves go.
`stored_form.py` lets the store keep both as deltas.
"""
