"""How an event travels from the peer to a program, whose library may be of an earlier release.

A library ignores the events and the fields that it does not know, so both may be added.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ringgossip.events import Event


def pack_event(event: "Event") -> dict[str, Any]:
    """Return the message that carries an event."""
    return {"part": [event.as_dict()]}


def events_in(message: Mapping[str, Any]) -> "list[Event]":
    """Return the events of a message, without those that only a later release knows."""
    found = map(unpack_event, message.get("part", ()))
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
