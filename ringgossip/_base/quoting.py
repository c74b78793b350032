"""Quote the words of a command that a message advises.

Users paste such commands into a shell, often as root, and any member can publish a name like `$(reboot).db`.

This is apart from `text.py` for programs that were started with 0.9.0. They keep that release's `text.py` in
memory, and import the modules that need `quoted` only later, perhaps after an upgrade.
"""

import shlex


def quoted(*words: object) -> str:
    """Return these words as a shell must get them. Every computed part of a command passes through here."""
    return shlex.join(map(str, words))
