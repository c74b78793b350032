"""Workers that write rollouts into an outbox, and trainers that take them from an inbox."""

from pathlib import Path

from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.virtual_time import touch

INBOX = {"kind": "rollouts", "once": True, "by_node": True}
WORKER = {"share": [{"kind": "rollouts", "outbox": True}]}
TRAINER = {"deliver": [INBOX]}


def is_worker(machine: Machine) -> bool:
    return any(entry.get("outbox") for entry in machine.settings.get("share", ()))


def is_trainer(machine: Machine) -> bool:
    return machine.delivers(INBOX["kind"])


def folder(machine: Machine) -> Path:
    return (machine.work if machine.settings.get("share") else machine.inbox) / "rollouts"


def put(worker: Machine, name: str, text: str = "") -> None:
    """Write an item under a temporary name, and rename it into place. It has its name, unless `text`."""
    path = folder(worker) / name
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name("new.tmp")
    temporary.write_text(text or name, errors="surrogateescape")
    touch(temporary)
    temporary.rename(path)


def paths(machine: Machine) -> list[str]:
    top = folder(machine)
    files = (path for path in top.rglob("*") if path.is_file() and not path.name.startswith(".ringgossip"))
    return sorted(str(path.relative_to(top)) for path in files)


def take(trainer: Machine, *names: str) -> list[str]:
    """Take these paths from an inbox, or else all; return what they held."""
    texts = []
    for path in (folder(trainer) / name for name in names or paths(trainer)):
        texts.append(path.read_text(errors="surrogateescape"))
        path.unlink()
    return texts


def stored_bytes(machine: Machine) -> int:
    """Return the size of the copies in a data folder."""
    tops = (machine.data / name for name in ("replicas", "published", "partial", "snapshots"))
    return sum(path.stat().st_size for top in tops for path in top.rglob("*") if path.is_file())
