"""Write the files of a job's ranks, and see which are listed."""

from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.machine import Machine


def write(machine: Machine, name: str, content: bytes = b"") -> None:
    path = machine.work / "models" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content or name.encode() * 10)
    virtual_time.touch(path)


def listed(machine: Machine) -> list[str]:
    return sorted(artifact.name for artifact in machine.peer.artifacts())
