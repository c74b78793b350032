"""The package's logger. It escapes non-printable characters, which may occur in file and node names."""

import logging
from typing import Any

from ringgossip._base.batch_text import reword_batches
from ringgossip._base.text import printable, printable_lines

_formatter = logging.Formatter()


class _Printable(logging.Filter):
    """Escapes the arguments of each record, and its traceback, before any handler sees them."""

    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.args, tuple):
            record.args = tuple(map(_escaped, record.args))
        if record.exc_info and not record.exc_text:
            record.exc_text = printable_lines(_formatter.formatException(record.exc_info))
        return True


def _escaped(value: Any) -> Any:
    """Escape a log argument. Numbers are left unchanged, so that formats such as `%d` still work."""
    return value if isinstance(value, int | float) else printable(reword_batches(str(value)))


log = logging.getLogger("ringgossip")
log.addFilter(_Printable())
