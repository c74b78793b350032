"""The codes of problems: the code, the table and the manual agree, and one function gives the verdict."""

import ast
import re
from pathlib import Path

import pytest

import ringgossip
from ringgossip.problems import CODES, Problem, problem, urgency, verdict

PACKAGE = Path(ringgossip.__file__).parent


def test_manual_lists_each_code_once_with_its_severity() -> None:
    table = (
        (PACKAGE / "docs" / "reference/problem-codes.md")
        .read_text()
        .split("| code | severity |")[1]
        .split("\n\n")[0]
    )
    assert sorted(re.findall(r"^\| `(\w+)` \| (\w+) \|", table, re.MULTILINE)) == sorted(CODES.items())


def test_every_code_is_used_and_every_used_code_is_declared() -> None:
    used: set[str] = set()
    for path in PACKAGE.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if re.search(r"ringgossip(\.| import )problems", text):
            for node in ast.walk(ast.parse(text)):
                if isinstance(node, ast.Call) and re.fullmatch(
                    r"(problems\.)?[Pp]roblem", ast.unparse(node.func)
                ):
                    codes = (one.value for one in ast.walk(node.args[0]) if isinstance(one, ast.Constant))
                    used |= {code for code in codes if isinstance(code, str)}
    assert used == set(CODES)


@pytest.mark.parametrize(
    ("codes", "expected"),
    [
        ([], "healthy"),
        (["not_published", "cluster_too_small"], "healthy"),
        (["not_published", "alone"], "degraded"),
        (["alone", "disk_failed"], "unhealthy"),
    ],
)
def test_verdict_follows_the_worst_severity(codes: list[str], expected: str) -> None:
    assert verdict(problem(code, "text", "remedy") for code in codes) == expected


def test_problem_of_a_newer_release_is_kept_and_ordered() -> None:
    newer = Problem.read({"code": "new", "severity": "notice", "text": "a", "remedy": "b", "since": 1})
    error, note = problem("alone", "a", "b"), problem("disk_busy", "a", "b")
    assert sorted([note, newer, error], key=urgency) == [error, newer, note]
    assert verdict([newer]) == "healthy"
