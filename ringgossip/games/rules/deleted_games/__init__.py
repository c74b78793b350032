"""How are games kept that a program has deleted from its database?

Holders keep the version before the deletion as a predecessor. The modules here keep one if new games hide the
deletion, reduce it to the deleted rows, and remove it once other files have all its games.
"""
