"""How an event travels from the peer to a program, whose library may be of another release.

Libraries up to 0.8.0 silently drop an event that has a field which they do not know, and they do not state
their release. So `part` has only the fields that an event began with, and later ones travel beside it:

    {"part": [{"event": "ArtifactExpired", "artifact": ..., "sequence": 3}], "added": {"undo_to": 2}}
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from ringgossip.events import Event

# The fields that released events have gained. Each needs a default, because an older peer does not send it.
_ADDED: Final = {"ArtifactExpired": ("undo_to",)}


def pack_event(event: "Event") -> dict[str, Any]:
    """Return the message that carries an event."""
    fields = event.as_dict()
    added = {name: fields.pop(name) for name in _ADDED.get(fields["event"], ())}
    return {"part": [fields], "added": added} if added else {"part": [fields]}


def events_in(message: Mapping[str, Any]) -> "list[Event]":
    """Return the events of a message, without those that only a later release knows."""
    found = (unpack_event({**fields, **message.get("added", {})}) for fields in message.get("part", ()))
    return [event for event in found if event is not None]


def unpack_event(packed: Mapping[str, Any]) -> "Event | None":
    """Decode an event, and ignore unknown fields. Return None if it is unknown or incomplete."""
    from ringgossip import events

    kind = getattr(events, str(packed.get("event")), None)
    if not isinstance(kind, type) or not issubclass(kind, events.Event):
        return None
    fields = {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in packed.items()
        if name in kind.__dataclass_fields__
    }
    try:
        return kind(**fields)
    except TypeError:
        return None
