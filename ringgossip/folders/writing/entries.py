"""The JSON of a ledger entry, also in labels: an object with the fields that lack their default."""

from collections.abc import Mapping
from typing import Any

from ringgossip._base.signature import Signature
from ringgossip.content import folders
from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.catalog.delivered import Content, DeliveredPath


def entry_to_json(entry: DeliveredPath) -> dict[str, Any]:
    """Return what `json.dumps` stores of an entry."""
    defaults = DeliveredPath._field_defaults
    fields = entry._asdict().items()
    return {name: value for name, value in fields if name not in defaults or value != defaults[name]}


def entry_from_json(fields: Mapping[str, Any]) -> DeliveredPath:
    """Return the entry that `entry_to_json` stored. A damaged one raises `TypeError` or `ValueError`."""
    entry = DeliveredPath(**fields)
    return entry._replace(
        key=ArtifactKey(*entry.key),
        contents=tuple(map(_content, entry.contents)),
        signature=entry.signature and Signature(*entry.signature),
        additions=entry.additions and Signature(*entry.additions),
        taken=tuple(entry.taken),
        prefixes=tuple(entry.prefixes),
    )


def _content(row: Any) -> Content:
    content = Content(*row)
    if content.files is None:
        return content
    return content._replace(files=tuple(map(folders.Entry._make, content.files)))
