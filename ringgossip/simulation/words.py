"""Say values of a run in words: peers and artifacts by their names, and messages whole."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from struct import Struct
from typing import Any

from ringgossip.content.record import ArtifactKey, Record, unpack_record
from ringgossip.identity import Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.protocol.membership.member_table import STATE_NAMES
from ringgossip.simulation.faults.schedule import Fault, fault_text

_UPDATE = Struct(">8s8sIB4s")  # a statement about a member: `wire/messages.py` says what is in it


class Words:
    """Says values in words: peers and artifacts by their names, other bytes as hexadecimal digits."""

    def __init__(
        self, names: Sequence[str], known: Callable[[bytes], str | None], owner_at: Mapping[Address, int]
    ) -> None:
        """`known` returns what bytes stand for, if they are the number of a peer or the root of a content."""
        self._names, self._known, self._owner_at = names, known, owner_at
        self._bytes: dict[bytes, str] = {}

    def __call__(self, value: Any) -> str:
        """Return a value as text."""
        match value:
            case bytes():
                said = self._bytes.get(value) or self._known(value)
                if said is None:
                    return value.hex() or "b''"
                self._bytes[value] = said
                return said
            case Address():
                owner = self._owner_at.get(value)
                return str(value) if owner is None else f"{value} ({self._names[owner]})"
            case ArtifactKey():
                return value.text
            case Record():
                said = f"{value.key.text} {value.sequence}, {value.size} bytes, {self(value.root)}"
                said += f", metadata {value.metadata}" if value.metadata else ""
                return f"Record({said}{', withdrawn' if value.withdrawn else ''})"
            case NodeCertificate():
                return f"certificate {value.generation} of {value.name}"
            case Fault():
                return fault_text(value, self._names)
            case Enum():
                return value.name
            case tuple() if hasattr(value, "_fields"):
                return self._fields(value, getattr(value, "_fields"))  # noqa: B009 - of a NamedTuple
            case tuple() | list():
                return f"[{', '.join(map(self, value))}]"
            case dict():
                return f"{{{', '.join(f'{self(key)}: {self(each)}' for key, each in value.items())}}}"
        if is_dataclass(value) and not isinstance(value, type):
            return self._fields(value, [field.name for field in fields(value) if field.repr])
        return repr(value)

    def _fields(self, value: Any, names: Iterable[str]) -> str:
        said = ", ".join(f"{name}={self._field(name, getattr(value, name))}" for name in names)
        return f"{type(value).__name__}({said})"

    def _field(self, name: str, value: Any) -> str:
        """Say what is packed in a field of a message, if it is something that people look for."""
        if name in ("updates", "states") and isinstance(value, bytes) and value:
            updates = _UPDATE.iter_unpack(value)
            said = (f"{self(key)} {STATE_NAMES[state]} {number}" for key, _, number, state, _ in updates)
            return f"[{', '.join(said)}]"
        if name == "records" and all(isinstance(each, bytes) for each in value):
            return f"[{', '.join(self(unpack_record(each)) for each in value)}]"
        return self(value)
