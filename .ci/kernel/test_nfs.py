"""The guest uses NFS 4, with the kernel's server and two clients. All mount options are the defaults."""

import pytest
from waiting import TIMEOUT, until

MB = 10**6
OURS = "/mnt/ours"  # the client that the peer uses
THEIRS = "/mnt/theirs"  # the other client, with caches of its own

START_SERVER = "rpc.nfsd --no-nfs-version 3 --grace-time 10 4"
STOP_SERVER = "rpc.nfsd 0"


@pytest.fixture(autouse=True)
def nfs(machine):
    steps = [
        "modprobe nfsd",
        "mount -t nfsd nfsd /proc/fs/nfsd",
        "mkdir -p /run/rpc_pipefs && mount -t rpc_pipefs pipefs /run/rpc_pipefs && nfsdcld",
        f"mkdir /disk/export {OURS} {THEIRS}",
        "exportfs -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:/disk/export",
        "rpc.mountd --no-nfs-version 3",
        START_SERVER,
        # Two mounts of one minor version would be one client to the server.
        f"mount -t nfs -o vers=4.2 127.0.0.1:/ {OURS}",
        f"mount -t nfs -o vers=4.1 127.0.0.1:/ {THEIRS}",
    ]
    machine.run(" && ".join(steps))
    machine.run("test $(ls /proc/fs/nfsd/clients | wc -l) = 2")


def test_player_with_its_home_there_restarts(guest, host):
    guest.home = f"{OURS}/home"
    host.start()
    guest.join(host)
    name = guest.name
    delivered = f"games/{name}/selfplay.db"
    guest.start_selfplay()
    guest.await_files("checkpoints", host.save("checkpoints", {"model.bin": 2 * MB}))
    host.await_new_games(delivered, versions=2)

    # The data folder's lock also holds against a peer on the other client.
    second = guest.attempt(
        f"timeout {TIMEOUT} ringgossip peer --data {THEIRS}/home/data --listen 127.0.0.1:0"
    )
    assert second.returncode != 0 and "in use" in second.stderr, second

    guest.attempt("ringgossip stop")  # Its exit code depends on whether a game ends meanwhile.
    model = host.save("checkpoints", {"model.bin": 2 * MB})
    guest.start_again()

    assert guest.name == name
    guest.await_files("checkpoints", model)
    guest.await_files(f"{THEIRS}/home/checkpoints", model)
    host.await_new_games(delivered)
    guest.stop_selfplay()
    guest.drain()
    host.await_games(delivered, guest.games("games/selfplay.db"))
    guest.await_no_warnings()


def test_mirror_follows_what_the_other_client_writes(guest, host):
    guest.start(f"--mirror models={OURS}/checkpoints")
    host.join(guest)
    folder = f"{THEIRS}/checkpoints"
    host.await_files("checkpoints", guest.save(folder, {"step-1.bin": 2 * MB, "best.bin": MB}))

    # No event reports these changes: a new file, an overwritten one of the same size, and a deletion.
    second = guest.save(folder, {"step-2.bin": 2 * MB, "best.bin": MB})
    guest.run(f"rm {folder}/step-1.bin")

    host.await_files("checkpoints", second)
    guest.await_no_warnings()


def stalled(report, folders):
    """Return those of the folders that a problem `folder_stalled` names."""
    texts = [problem["text"] for problem in report["problems"] if problem["code"] == "folder_stalled"]
    return {folder for folder in folders if any(folder in text for text in texts)}


def test_stall_is_reported_until_the_server_answers(machine, guest, host):
    models = f"{OURS}/checkpoints"
    games = f"{OURS}/games"
    folders = {models, games}
    host.start("--share models=./checkpoints --share files=./notes --deliver games=./games")
    guest.join(host, f"--deliver models={models} --share games={games} --deliver files=./notes")
    guest.await_files(models, host.save("checkpoints", {"model.bin": MB}))
    assert stalled(guest.report("status"), folders) == set()

    machine.run(STOP_SERVER)
    log_offset = len(guest.log.read_text())
    model = host.save("checkpoints", {"model.bin": MB})

    until(lambda: stalled(guest.report("status"), folders) == folders, "status to name both folders")
    for folder in folders:
        until(lambda folder=folder: folder in guest.log.read_text()[log_offset:], f"the log to name {folder}")
    assert stalled(guest.report("doctor"), folders) == folders
    assert stalled(guest.report("top"), folders) == folders
    guest.await_files("notes", host.save("notes", {"plan.bin": 1000}))  # A local folder goes on.

    machine.run(START_SERVER)

    guest.await_files(models, model)
    guest.run(f"""echo '{{"winner": 1}}' > {games}/selfplay.jsonl""")
    host.await_files(f"games/{guest.name}", guest.hashes(games))
    until(lambda: not stalled(guest.report("status"), folders), "the warnings to go")
