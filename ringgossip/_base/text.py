"""Format sizes, rates, durations, lists and untrusted names for display."""

import datetime as dt
import shlex
from collections.abc import Sequence

# --- untrusted text -------------------------------------------------------------------------------
# A name or path may contain control characters that a terminal or browser interprets. For example, U+202E
# reverses the text after it, and an escape code can clear the screen. All human-readable output passes such
# text through these functions. JSON output is left exact.

BUCKET_NAME = "(bucket)"  # the bucket in a list of holders; no node can have this name


def printable(text: str) -> str:
    """Return `text` as one line, with non-printable characters escaped: `\\u202e`, `\\n`."""
    if text.isprintable():
        return text
    return "".join(
        letter if letter.isprintable() else letter.encode("unicode_escape").decode("ascii") for letter in text
    )


def printable_lines(text: str) -> str:
    """Apply `printable` to each line of `text`, keeping the line breaks."""
    return text if text.isprintable() else "\n".join(map(printable, text.split("\n")))


def printable_html(text: str) -> str:
    """Escape `text` for use in an HTML element or attribute."""
    from html import escape

    return escape(printable_lines(text))


# --- numbers and lists ------------------------------------------------------------------------


def bytes_text(count: float) -> str:
    """Format a size: `512 B`, `1.5 KiB`, `64.0 MiB`."""
    if count < 1024:
        return f"{count:.0f} B"
    for unit in ("KiB", "MiB", "GiB", "TiB"):
        count /= 1024
        if count < 1023.95 or unit == "TiB":
            break
    return f"{count:.1f} {unit}"


def rate_text(bytes_per_second: float) -> str:
    """Format a rate in decimal MB/s."""
    return f"{bytes_per_second / 1e6:.1f} MB/s"


def seconds_text(seconds: float) -> str:
    """Format a duration: `0.25 s`, `12.3 s`, `3 min 05 s`, `2 h 03 min`."""
    if seconds < 9.995:
        return f"{seconds:.2f} s"
    if seconds < 59.95:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    if whole < 3600:
        return f"{whole // 60} min {whole % 60:02d} s"
    whole = round(seconds / 60)
    if whole < 48 * 60:
        return f"{whole // 60} h {whole % 60:02d} min"
    return f"{whole // 1440} d {whole % 1440 // 60:02d} h"


def estimate_text(seconds: float) -> str:
    """Format an estimated duration: `about 40 s`, `about 3 min 05 s`."""
    return f"about {max(1, round(seconds))} s" if seconds < 59.5 else f"about {seconds_text(seconds)}"


def count_text(count: int, one: str, many: str = "") -> str:
    """Format a count with its noun: `1 file`, `2 files`. `many` is the plural unless an `s` makes it."""
    return f"{count} {one if count == 1 else many or one + 's'}"


def nodes_text(names: Sequence[str], most: int = 5) -> str:
    """Format node names for a table cell: `a`, `3 nodes: a, b, c`, `12 nodes`."""
    if len(names) <= 1:
        return "".join(names)
    if BUCKET_NAME in names:
        return f"{BUCKET_NAME}, {nodes_text([name for name in names if name != BUCKET_NAME], most)}"
    return f"{len(names)} nodes" + (f": {', '.join(names)}" if len(names) <= most else "")


def names_text(names: Sequence[str], most: int = 5) -> str:
    """Format names for a sentence: `a`, `a, b and c`, `a, b, c, d, e and 4 more`."""
    named = [*names[:most], *([f"{len(names) - most} more"] if len(names) > most else [])]
    return " and ".join([", ".join(named[:-1]), named[-1]] if len(named) > 1 else named)


def utc_text(seconds: float) -> str:
    """Format a Unix time, such as `2026-03-01 14:05 UTC`."""
    return dt.datetime.fromtimestamp(seconds, dt.UTC).strftime("%Y-%m-%d %H:%M UTC")


# --- advised commands -----------------------------------------------------------------------------
# Users paste these into a shell, often as root, and any member can publish a name like `$(reboot).db`.


def quoted(*words: object) -> str:
    """Return these words as a shell must get them. Every computed part of a command passes through here."""
    return shlex.join(map(str, words))


def command_for(verb: str, kind: str, name: str, *options: object) -> str:
    """Return a command that takes KIND and NAME. A name that begins with a dash is not taken for a flag."""
    words = [*options, "--", kind, name] if name.startswith("-") else [kind, name, *options]
    return quoted("ringgossip", verb, *words)


def rollback_command(kind: str, origin: str, name: str, sequence: int) -> str:
    """Return the shell command that brings back a version."""
    return command_for("rollback", kind, name, "--to", sequence, *(["--origin", origin] if origin else []))
