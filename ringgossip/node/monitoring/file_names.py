"""Warn of file names beyond ASCII in a locale that is not UTF-8.

Python decodes names by the locale. A player with LANG=en_US, which means Latin-1, publishes `café.jsonl` as
`cafÃ©.jsonl`, and cannot create a file for `模型.bin` at all.
"""

import codecs
import sys

import trio

from ringgossip._base.passes import Survey
from ringgossip._base.text import names_text
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine


def locale_problem(names: list[str]) -> Problem | None:
    """Return the warning for this process's locale, naming the affected `names`; None in UTF-8."""
    if _is_utf8():
        return None
    text = (
        f"the locale's encoding is {sys.getfilesystemencoding()}, "
        "so file names beyond ASCII are garbled or not delivered"
    )
    if names:
        text += f": {names_text(names)}"
    remedy = "restart the peer and your programs with PYTHONUTF8=1, or in a UTF-8 locale"
    return problem("locale_not_utf8", text, remedy)


def _is_utf8() -> bool:
    return codecs.lookup(sys.getfilesystemencoding()).name == "utf-8"


class FileNames:
    """Searches the catalog for such names. A cluster with ASCII names works in any locale."""

    def __init__(self, engine: Engine) -> None:
        self._query = engine.core.query
        self._names = Survey[list[str]]()

    def problems(self) -> list[Problem]:
        """Return one warning for all such names."""
        if _is_utf8():
            return []
        names = self._names.get(self._search, count=self._query.catalog_size(), now=trio.current_time())
        warning = locale_problem(names) if names else None
        return [warning] if warning else []

    def _search(self) -> list[str]:
        return sorted({record.name for record in self._query.listed() if not record.name.isascii()})
