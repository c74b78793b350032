"""A program whose package is replaced after its first use; `test_upgraded_package.py` runs it.

    upgraded_program.py FIRST_USE LATER [MODULE...]

`site/ringgossip` is a symlink to the package that it starts with, and then to LATER. It tries every import
that stands inside a function of a loaded module, except those of the MODULEs. Then it makes the calls that
need such imports. The peer `a` runs, and `b` is stopped.
"""

import ast
import asyncio
import os
import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, os.path.abspath("site"))  # noqa: PTH100

from contents import model, save

import ringgossip


def first_use(how: str) -> None:
    if how == "facade":
        from ringgossip.facade import SyncFacade

        SyncFacade(data="a")
    elif how == "node.yaml":
        os.environ["RINGGOSSIP_CONFIG"] = "a.yaml"
        ringgossip.connect().close()
    else:
        ringgossip.connect("a").close()


def late_imports() -> Iterator[tuple[str, str]]:
    """Yield the module and the statement of each import of ours inside a function that is in memory."""
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] != "ringgossip":
            continue
        text = Path(module.__file__).read_bytes()
        if b" from ringgossip" not in text and b" import ringgossip" not in text:
            continue  # It has no indented import, and parsing is slow.
        for function in ast.walk(ast.parse(text)):
            if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            for node in ast.walk(function):
                if isinstance(node, ast.ImportFrom | ast.Import):
                    source = getattr(node, "module", node.names[0].name)
                    if source.startswith("ringgossip"):
                        yield source, ast.unparse(node)


def error_of(call, *arguments: object) -> str:
    try:
        call(*arguments)
    except ringgossip.RinggossipError as error:
        return type(error).__name__
    return ""


def use_client() -> None:
    assert error_of(ringgossip.connect, "b") == "PeerNotRunning"
    os.environ["RINGGOSSIP_CONFIG"] = "a.yaml"
    with ringgossip.connect() as client, client.listen(60) as events:
        receipt = client.publish("models", save(Path("best.pth"), model(os.getpid(), 0)), copies=0)
        assert receipt.artifact.matches({"name": "best.pth"})
        client.sync("models", ["a"])
        assert isinstance(next(events), ringgossip.events.Event)
        assert client.members()[0].facts.role == "training"
        assert error_of(client.collected) == "OperationFailed"  # It collects nothing.


def use_facade() -> None:
    from ringgossip.facade import SyncFacade

    assert asyncio.run(SyncFacade(data="a").sync(data_type="models", targets=["a"])).success
    # Its peer is stopped, so this facade starts one, or says that it cannot.
    os.environ["RINGGOSSIP_CONFIG"] = "b.yaml"
    error_of(asyncio.run, SyncFacade(data="b").sync(data_type="models", targets=["b"]))


def main(how: str, later: str, *spared: str) -> None:
    first_use(how)
    statements = {statement for source, statement in late_imports() if source not in spared}
    assert len(statements) > 5
    Path("site/ringgossip").unlink()
    Path("site/ringgossip").symlink_to(later)
    use_client()
    if how == "facade":
        use_facade()
    for statement in sorted(statements):
        exec(statement, {})


if __name__ == "__main__":
    main(*sys.argv[1:])
