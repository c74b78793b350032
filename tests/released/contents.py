"""Write files like those in the archives, and describe files in the notation of `expected.json`."""

import hashlib
import io
import json
import sqlite3
import zipfile
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

_GAME = "game_id, board_type, num_players, game_status, winner, total_moves"
_SCHEMA = """
create table if not exists games(game_id text primary key, board_type text, num_players int,
    game_status text, winner int, total_moves int, state blob);
create table if not exists game_moves(game_id text references games, move_number int, move_json text,
    primary key(game_id, move_number));
"""


def model(seed: int, mebibytes: int = 1) -> bytes:
    """Return a zip file like those of `torch.save`."""
    raw = io.BytesIO()
    with zipfile.ZipFile(raw, "w") as file:
        weights = b"".join(hashlib.blake2b(b"%d %d" % (seed, n)).digest() * 2**14 for n in range(mebibytes))
        for name, content in (("data.pkl", b"\x80\x02}q\x00."), ("data/0", weights), ("version", b"3\n")):
            file.writestr(zipfile.ZipInfo(f"model/{name}"), content)
    return raw.getvalue()


def save(path: Path, content: bytes) -> Path:
    """Rename a file into place."""
    (temporary := path.with_name(".saving.tmp")).write_bytes(content)
    return temporary.replace(path)


def checkpoint(run: Path, step: int) -> Path:
    """Write a folder as the Hugging Face Trainer does: in place, and its state last."""
    folder = run / f"checkpoint-{step}"
    folder.mkdir(exist_ok=True)
    (folder / "pytorch_model.bin").write_bytes(model(step))
    (folder / "trainer_state.json").write_text(json.dumps({"global_step": step}))
    return folder


def play(path: Path, numbers: Iterable[int], board: str = "hex8") -> Path:
    """Add finished games to a database, which is created if necessary."""
    with closing(sqlite3.connect(path, timeout=30)) as database, database:
        database.executescript(_SCHEMA)
        for n in numbers:
            database.execute(
                f"INSERT INTO games({_GAME}) VALUES(?, ?, 2, 'completed', 1, 8)", (f"game-{n}", board)
            )
            moves = [(f"game-{n}", move, json.dumps({"to": [n, move]})) for move in range(8)]
            database.executemany("INSERT INTO game_moves VALUES(?, ?, ?)", moves)
    return path


def append(path: Path, numbers: Iterable[int]) -> str:
    """Append games as JSON Lines, and return the new text."""
    games = [{"game_id": f"line-{n}", "moves": [[n, move] for move in range(8)]} for n in numbers]
    with path.open("a") as file:
        file.write(text := "".join(f"{json.dumps(game)}\n" for game in games))
    return text


def change(path: Path, statement: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect(path, isolation_level=None, timeout=30)) as database:
        return database.execute(statement, values).fetchall()


def select(path: Path, query: str) -> list[list[Any]]:
    with closing(sqlite3.connect(f"{path.resolve().as_uri()}?mode=ro", uri=True, timeout=30)) as database:
        return [list(row) for row in database.execute(query)]


def digest(content: bytes) -> str:
    return hashlib.blake2b(content, digest_size=20).hexdigest()


def games_digest(path: Path, columns: str = _GAME) -> str:
    games = select(path, f"SELECT {columns} FROM games ORDER BY 1")
    moves = select(path, "SELECT game_id, move_number, move_json FROM game_moves ORDER BY 1, 2")
    return digest(json.dumps([games, moves]).encode())


def by_bytes(path: Path) -> Any:
    """Describe a file, a symlink or a folder exactly."""
    try:
        if path.is_symlink():
            return f"link to {path.readlink()}"
        if path.is_dir():
            return {entry.name: by_bytes(entry) for entry in path.iterdir()}
        content, is_executable = path.read_bytes(), path.stat().st_mode & 0o100
    except FileNotFoundError:
        return "gone"
    return f"{len(content)} bytes, {digest(content)}{', executable' if is_executable else ''}"


def by_target(path: Path) -> Any:
    """Like `by_bytes`, but follow `path` if it is a symlink."""
    return by_bytes(path.resolve())


def by_games(path: Path) -> Any:
    """Like `by_target`, but describe a database by its rows."""
    try:
        [[count]] = select(path, "SELECT count(*) FROM games")
        return f"{count} games, {games_digest(path, f'{_GAME}, hex(state)')}"
    except sqlite3.DatabaseError:
        return by_target(path)


def each_game(path: Path) -> dict[str, str]:
    """Return a digest of the row and the moves of each game in a database."""
    moves: dict[str, list[Any]] = {}
    for game, *move in select(path, "SELECT game_id, move_number, move_json FROM game_moves ORDER BY 1, 2"):
        moves.setdefault(game, []).append(move)
    rows = select(path, f"SELECT {_GAME}, hex(state) FROM games ORDER BY 1")
    return {row[0]: digest(json.dumps([row, moves.get(row[0], [])]).encode())[:12] for row in rows}


def by_reading(path: Path) -> Any:
    """Describe what a program finds: it follows all symlinks, and sees neither our files nor SQLite's."""
    try:
        if path.is_dir():
            entries = (entry for entry in path.iterdir() if not entry.name.startswith(".ringgossip"))
            return {
                entry.name: by_reading(entry) for entry in entries if entry.name[-4:] not in ("-wal", "-shm")
            }
        content = path.read_bytes()
    except FileNotFoundError:
        return "gone"
    if content.startswith(b"SQLite format 3"):
        games = each_game(path)
        return f"{len(games)} games, {digest(json.dumps(games).encode())}"
    return f"{len(content)} bytes, {digest(content)}"


def _users_entries(folder: Path) -> list[Path]:
    """Return what is in a folder, without our hidden files and SQLite's."""
    try:
        entries = [entry for entry in folder.iterdir() if not entry.name.startswith(".ringgossip")]
    except FileNotFoundError:
        return []
    return [entry for entry in entries if not entry.name.endswith(("-wal", "-shm"))]


def each_file(folder: Path, describe: Callable[[Path], Any] = by_target) -> dict[str, Any]:
    """Describe each file below a folder, by its relative path. Symlinks are followed."""
    found = {}
    for entry in _users_entries(folder):
        if entry.is_dir():
            found |= {f"{entry.name}/{name}": content for name, content in each_file(entry, describe).items()}
        else:
            found[entry.name] = describe(entry)
    return found


def exact_tree(folder: Path) -> dict[str, str]:
    """Like `each_file`, but also describe symlinks and empty folders."""
    found = {}
    for entry in _users_entries(folder):
        if entry.is_symlink():
            with suppress(FileNotFoundError):
                found[entry.name] = f"a symlink to {entry.readlink()}"
        elif not entry.is_dir():
            found[entry.name] = by_bytes(entry)
        elif below := exact_tree(entry):
            found |= {f"{entry.name}/{name}": content for name, content in below.items()}
        else:
            found[entry.name] = "an empty folder"
    return found


def games_in(path: Path) -> list[str]:
    """Return the id and a digest of each game in a database, or in the whole lines of JSON Lines."""
    try:
        if path.suffix == ".jsonl":
            lines = path.read_bytes().split(b"\n")[:-1]
            return sorted(f"{json.loads(line)['game_id']} {digest(line)[:12]}" for line in lines)
        return [f"{game} {content}" for game, content in each_game(path).items()]
    except FileNotFoundError, sqlite3.OperationalError:
        return ["unreadable"]


def by_game_ids(path: Path) -> str:
    """Describe a database or JSON Lines by `games_in`."""
    games = games_in(path)
    return f"{len(games)} games, {digest(json.dumps(games).encode())}"


def next_weights(path: Path) -> bytes:
    """Return a safetensors file like this one, in which a few numbers have changed."""
    content = bytearray(path.read_bytes())
    first_number = 8 + int.from_bytes(content[:8], "little")
    for position in range(first_number, len(content), 4096):
        content[position] = (content[position] + 1) % 256
    return bytes(content)


def write(folder: Path, names: Iterable[str], seed: int) -> dict[str, Any]:
    """Write one save in place, with an empty `DONE`. Return its files as `by_reading` describes them."""
    written = {}
    for name in names:
        (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"" if path.name == "DONE" else f"{seed} {name}".encode())
        written[name] = by_reading(path)
    return written
