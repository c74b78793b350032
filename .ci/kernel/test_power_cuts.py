"""The guest loses its power, on ext4 and XFS.

Receipts are true, delivered files are whole before the peer starts, and no game that had arrived is lost.
"""

import shlex

import pytest
from waiting import TIMEOUT, until

pytestmark = pytest.mark.parametrize("file_system", ["ext4", "xfs"])

MB = 10**6


def reboot(machine):
    machine.cut_power()
    machine.boot()


def json_lines(node, folder):
    return {name: digest for name, digest in node.hashes(folder).items() if name.endswith(".jsonl")}


def test_cut_loses_only_what_was_not_synced(machine, guest):
    """If a cut lost nothing, all other scenarios would pass without a single sync."""
    synced = guest.save("files", {"synced": MB})
    guest.run("sync")
    unsynced = guest.save("files", {"unsynced": MB})

    reboot(machine)

    found = guest.hashes("files")
    assert found["synced"] == synced["synced"]
    assert found.get("unsynced") != unsynced["unsynced"]


def test_node_keeps_its_identity_after_first_join(machine, guest, host):
    host.start()
    guest.join(host)
    name = guest.name

    reboot(machine)

    guest.start_again()
    assert guest.name == name
    guest.await_files("checkpoints", host.save("checkpoints", {"model.bin": MB}))
    assert {member["name"] for member in host.report("members")["members"]} == {host.name, name}


def test_receipt_is_true(machine, guest, host):
    host.start()
    guest.join(host)
    models = host.save("out", {"large.bin": 8 * MB, "small.bin": 5000})
    for name in models:
        host.run(f"ringgossip publish models out/{name} --copies 1 --timeout {TIMEOUT}")

    machine.cut_power()
    host.kill_all()  # The guest must not get the files again.
    machine.boot()

    assert guest.hashes(f"data/replicas/models/{host.name}") == models
    assert guest.hashes("checkpoints").items() <= models.items()
    guest.start_again()
    guest.await_files("checkpoints", models)


def test_drained_player_can_go(machine, guest, host):
    guest.start()
    host.join(guest)
    host.start_selfplay()
    guest.await_new_games(f"games/{host.name}/selfplay.db")
    host.stop_selfplay()
    games = host.games("games/selfplay.db")
    host.run("""for n in $(seq 40); do echo "{\\"game\\": $n}" > games/$n.jsonl; done""")
    lines = json_lines(host, "games")
    host.drain()

    machine.cut_power()
    host.kill_all()
    machine.boot()

    replicas = f"data/replicas/games/{host.name}"
    delivered = f"games/{host.name}"
    assert guest.games(f"{replicas}/selfplay.db") == games
    assert json_lines(guest, replicas) == lines
    assert guest.games(f"{delivered}/selfplay.db") <= games
    assert json_lines(guest, delivered).items() <= lines.items()
    guest.start_again()
    guest.await_games(f"{delivered}/selfplay.db", games)
    until(lambda: json_lines(guest, delivered) == lines, "the JSON Lines")


def test_trainer_keeps_games_that_a_followed_database_loses(machine, guest, host):
    host.start()
    guest.join(host)
    guest.start_selfplay()
    delivered = f"games/{guest.name}/selfplay.db"
    arrived = host.await_new_games(delivered, versions=4)

    reboot(machine)

    guest.start_again()
    guest.start_selfplay()
    guest.stop_selfplay()
    guest.drain()
    on_player = guest.games("games/selfplay.db")
    host.await_games(delivered, on_player)
    # The trainer keeps the version from before the cut, as selfplay.db@N.
    versions = host.run(f"ls data/replicas/games/{guest.name}/selfplay.db*").split()
    on_trainer = set().union(*(host.games(path) for path in versions if not path.endswith(("-wal", "-shm"))))
    print(f"The player has lost {len(arrived - on_player)} games that had arrived.")
    assert arrived - on_trainer == set()


def test_trainer_keeps_games_of_a_followed_database_through_its_own_cut(machine, guest, host):
    guest.start()
    host.join(guest)
    host.start_selfplay()
    delivered = f"games/{host.name}/selfplay.db"
    arrived = guest.await_new_games(delivered, versions=4)

    machine.cut_power()
    host.kill_all()  # The guest must not get the games again.
    machine.boot()

    assert set() < guest.games(delivered) <= host.games("games/selfplay.db")
    guest.start_again()
    guest.await_games(delivered, arrived)
    host.start_again()
    host.start_selfplay()
    guest.await_new_games(delivered, versions=2)


def test_files_are_whole_while_a_save_is_delivered(machine, guest, host):
    sizes = {"model.bin": 6 * MB} | {f"head-{number}.bin": 100_000 for number in range(8)}
    host.start()
    guest.join(host)
    old = host.save("checkpoints", sizes)
    guest.await_files("checkpoints", old)

    # Suspend the peer at the first rename of the next save. A real-time priority lets the watcher run first.
    pid = guest.report("status")["pid"]
    watcher = f"inotifywait -m -e moved_to checkpoints | {{ read event; kill -STOP {pid}; echo suspended; }}"
    guest.spawn(f"chrt --fifo 1 sh -c {shlex.quote(watcher)}", ready="Watches established")
    new = host.save("checkpoints", sizes)
    until(lambda: "suspended" in guest.log.read_text(), "the first rename")
    # Another program's sync commits the journal. That makes the rename durable, but not the file's data.
    guest.run("date > other.txt; sync other.txt")

    reboot(machine)

    found = guest.hashes("checkpoints")
    print(f"{len(found.items() & new.items())} of {len(sizes)} files are of the new save.")
    assert [name for name in sizes if found.get(name) not in (old[name], new[name])] == []
    guest.start_again()
    guest.await_files("checkpoints", new)
    guest.await_no_warnings()
