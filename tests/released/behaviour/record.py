"""Record what the installed ringgossip does under the setups.

    PYTHON tests/released/behaviour/record.py FILE [SETUP...]

Without names it plays the setups that FILE lacks. See `tests/released/README.md`.
"""

import json
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.append(str(Path(__file__).resolve().parents[3]))  # Last, so that an installed release comes first.

import ringgossip
from tests.released.behaviour.playing import SETUPS, Seen, play


def as_text(recorded: dict[str, Seen]) -> str:
    """Return JSON with one line for each observation, so that `diff` compares two releases."""

    def entry(name: str) -> str:
        lines = (f"  {json.dumps(subject)}: {json.dumps(seen)}" for subject, seen in recorded[name].items())
        return f" {json.dumps(name)}: {{\n" + ",\n".join(lines) + "\n }"

    return "{\n" + ",\n".join(entry(name) for name in SETUPS if name in recorded) + "\n}\n"


def main(file: Path, names: list[str]) -> None:
    recorded = json.loads(file.read_text()) if file.exists() else {}
    for name in names or [name for name in SETUPS if name not in recorded]:
        print(f"ringgossip {ringgossip.__version__}: {name}", flush=True)
        with TemporaryDirectory() as top:
            recorded[name] = play(name, Path(top).resolve())
        file.write_text(as_text(recorded))


if __name__ == "__main__":
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= SETUPS.keys():
        sys.exit(__doc__)
    main(Path(sys.argv[1]), sys.argv[2:])
