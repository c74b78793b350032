"""A pytest plugin: with `--durations`, list the test files that take the most CPU time.

A file's time includes that of its child processes. A process that outlives its parent is not counted, and
without Linux's /proc a child counts only once it has been waited for.
"""

import os
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

SHOWN = 20
_TIMES = slice(11, 15)  # utime, stime, cutime and cstime in /proc/PID/stat, counted from the end of the name


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its descendants, running or ended."""
    own = os.times()
    seconds = own.user + own.system + own.children_user + own.children_system
    return seconds + _running_ticks(os.getpid()) / os.sysconf("SC_CLK_TCK")


def _running_ticks(parent: int) -> int:
    ticks = 0
    with suppress(OSError):  # Any of these processes may end meanwhile.
        for thread in Path(f"/proc/{parent}/task").iterdir():
            for child in (thread / "children").read_bytes().split():
                fields = Path(f"/proc/{int(child)}/stat").read_bytes().rpartition(b")")[2].split()
                ticks += sum(map(int, fields[_TIMES])) + _running_ticks(int(child))
    return ticks


class CpuTimes:
    """Measures in the process that runs a test, which may be an xdist worker, and sends it in the report."""

    def __init__(self) -> None:
        self._counted = 0.0
        self._by_file: Counter[str] = Counter()

    def pytest_collection_finish(self) -> None:
        self._counted = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if report.when == "teardown":
            total = cpu_seconds()
            report.cpu_seconds = max(0.0, total - self._counted)
            self._counted = total
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._by_file[report.fspath] += getattr(report, "cpu_seconds", 0.0)

    def pytest_terminal_summary(self, terminalreporter) -> None:
        terminalreporter.write_sep("=", f"CPU seconds by file, of {self._by_file.total():.0f} in all")
        for file, seconds in self._by_file.most_common(SHOWN):
            terminalreporter.write_line(f"{seconds:7.1f} {file}")
