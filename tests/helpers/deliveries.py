"""Saving, publishing and awaiting small text files, for the tests of `deliver:` on real peers."""

import hashlib
import json
import signal
from contextlib import suppress
from pathlib import Path

from tests.helpers.cluster import Node
from tests.helpers.waiting import until


def text(path: Path) -> str | None:
    with suppress(FileNotFoundError):
        return path.read_text()
    return None


def arrives(path: Path, content: str | None) -> None:
    until(lambda: text(path) == content, f"{path} to hold {content!r}")


def save(path: Path, content: str, *, digest: bool = False) -> Path:
    """Write a file as a trainer does: by a rename, and then its checksum."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_suffix(".tmp").write_text(content)
    path.with_suffix(".tmp").replace(path)
    if digest:
        Path(f"{path}.sha256").write_text(sha256(content))
    return path


def sha256(content: str) -> str:
    return hashlib.sha256(content.encode()).hexdigest()


def publish(node: Node, name: str, content: str, **terms: object) -> int:
    path = save(node.folder / f"{node.name}-work" / name, content)
    return node.client.publish("models", path, name=name, copies=1, **terms).artifact.sequence


def reload(node: Node, **keys: object) -> None:
    node.keys.update(keys)
    lines = (f"{key}: {json.dumps(value)}\n" for key, value in node.keys.items())
    (node.folder / f"{node.name}.yaml").write_text("".join(lines))
    node.send(signal.SIGHUP)


def srv(node: Node, below: str) -> Path:
    return node.folder / f"{node.name}-srv" / below
