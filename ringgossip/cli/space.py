"""The commands that free disk space: offload and gc."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from ringgossip._base.text import bytes_text, count_text, printable
from ringgossip.cli.options import Seconds, data_option, json_option, local_client
from ringgossip.cli.output import emit, note, table

_MAX_ROWS = 50

dry_run_option = click.option("--dry-run", is_flag=True, help="Only show what would happen.")


@click.command("offload")
@click.argument("kind")
@click.argument("path", type=click.Path(path_type=Path))
@click.option(
    "--copies",
    metavar="K",
    type=click.IntRange(1),
    default=2,
    show_default=True,
    help="How many non-ephemeral nodes, each on a different disk, must verify a copy.",
)
@click.option("--name", metavar="NAME", help="Publish it under this name; default: the one it has.")
@click.option("--force", is_flag=True, help="Delete PATH even if its other copies will expire.")
@click.option(
    "--timeout",
    metavar="S",
    type=Seconds(0),
    default=3600.0,
    show_default=True,
    help="Give up after S seconds, and keep the file.",
)
@dry_run_option
@data_option
@json_option
def offload_command(kind: str, path: Path, data: Path | None, as_json: bool, **options: Any) -> None:
    """Publish the file or folder PATH, and delete it once other nodes have verified their copies.

    PATH stays if it changes meanwhile, if a program has it open for writing, or if the artifact will expire.
    """
    with local_client(data) as client:
        done = client.offload(kind, path, **options)

    def text() -> str:
        what, holders = f"{done['path']} ({bytes_text(done['bytes'])})", ", ".join(done["holders"])
        if done["dry_run"]:
            return (
                f"Would publish {done['artifact']}, have {options['copies']} of {holders} verify it, "
                f"and delete {what}."
            )
        return f"Deleted {what}: {holders} verified version {done['sequence']} of {done['artifact']}."

    for warning in done.get("warnings", ()):
        note(f"warning: {warning}")
    emit(done, as_json, text)


@click.command("gc")
@click.option(
    "--force", is_flag=True, help="Also remove the history, and copies that no other node pledges to keep."
)
@dry_run_option
@data_option
@json_option
def gc_command(force: bool, dry_run: bool, data: Path | None, as_json: bool) -> None:
    """Show disk usage in the data folder; remove copies of unlisted artifacts and the contents of damaged/.

    Your own files, collected/ and rescued/ are never touched.
    """
    with local_client(data) as client:
        done = client.gc(dry_run=dry_run, force=force)
    emit(done, as_json, lambda: _gc_text(done))


def _gc_text(done: Mapping[str, Any]) -> str:
    used = [(printable(name), bytes_text(size)) for name, size in done["usage"].items() if size]
    parts = [table(("in the data folder", "size"), used, right=("size",))]
    if (history := done.get("history")) and history["files"]:
        size = f"{bytes_text(history['bytes'])} in {count_text(history['files'], 'file')}"
        budget = bytes_text(history["budget_bytes"])
        parts.append(
            f"The history uses {size} of its budget of {budget}; --force frees that.\n"
            "The last step back of each model is outside the budget: `ringgossip status` shows it as kept."
        )
    verb = "would remove" if done["dry_run"] else "removed"
    for title, entries in ((verb, done["removed"]), ("stays", done["kept"])):
        largest = sorted(entries, key=lambda entry: -entry["bytes"])[:_MAX_ROWS]
        rows = [(printable(entry["what"]), bytes_text(entry["bytes"]), entry["reason"]) for entry in largest]
        if len(entries) > len(rows):
            rows.append((f"and {len(entries) - len(rows)} more", "", "--json lists all"))
        if rows:
            parts.append(table((title, "size", "because"), rows, right=("size",)))
    total = f"{verb.capitalize()} {bytes_text(done['removed_bytes'])}."
    return "\n\n".join([*parts, total if done["removed"] else "Nothing to remove."])
