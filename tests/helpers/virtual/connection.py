"""An SQLite connection in a process of its own, which can stay open beside the peers, and can be killed.

POSIX locks belong to a process, and closing any descriptor of a file releases them. So a connection in the
search's own process would lose its locks whenever a peer or the oracle reads the file.
"""

import json
import sqlite3
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

_PROGRAM = """
import json, sqlite3, sys
uri, timeout = sys.argv[1:]
database = None
for line in sys.stdin:
    try:
        database = database or sqlite3.connect(uri, timeout=int(timeout), uri=True, isolation_level=None)
        answer = database.execute(*json.loads(line)).fetchall()
    except sqlite3.Error as error:
        answer = str(error)
    print(json.dumps(answer), flush=True)
if database:
    database.close()
"""


class Connection:
    """Like `sqlite3.Connection` in autocommit mode. Calls block, so they take no virtual time."""

    def __init__(self, path: Path, mode: str = "rwc", timeout: int = 0) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", "-c", _PROGRAM, f"{path.as_uri()}?mode={mode}", str(timeout)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def execute(self, statement: str, parameters: Sequence[object] = ()) -> list[list[Any]]:
        print(json.dumps([statement, parameters]), file=self._process.stdin, flush=True)
        answer = json.loads(self._process.stdout.readline())
        if isinstance(answer, str):
            raise sqlite3.OperationalError(answer)
        return answer

    def close(self) -> None:
        if self._process.returncode is None:
            self._process.communicate()

    def kill(self) -> None:
        self._process.kill()
        self.close()
