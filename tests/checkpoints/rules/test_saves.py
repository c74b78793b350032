"""Rules 1 to 3 of a mirror, as tables on `Saves`. `scripted_mirror.py` explains the notation."""

import pytest

from ringgossip.checkpoints.rules.mirror.save import by_checkpoint
from ringgossip.folders.rules.sharing.saves import SaveBatch
from tests.checkpoints.rules.scripted_mirror import ScriptedMirror

PAIR = "a b 8 [a b] "
SLOWLY = "a.pt~ 1 " * 45 + "a.pt " + "b.pt~ 1 " * 45
HEARTBEAT = "beat 1 "

WHEN_IT_LEAVES = {
    "a first save waits for quiet": "a 3 b 4 [] 2 [a b]",
    "a usual save leaves at once": PAIR + "a 3 [] b 1 [a b]",
    "a new pattern waits for quiet": PAIR + "a b c 4 [] 2 [a b c]",
    "numbers do not matter": "s1/a s1/b 8 [s1/a s1/b] s2/a 1 [] s2/b 1 [s2/a s2/b]",
    "a save goes on after a long pause": PAIR * 5 + "a 20 [] b 1 [a b]",
    "one without a usual file waits a minute at most": PAIR * 13 + "a 58 [] 3 [a]",
    "a drain cuts that wait short": PAIR * 13 + "a 1 DRAIN 5 [a]",
    "a drain sends no open file": PAIR + "a b~ 6 DRAIN 10 []",
    "a paused writer is awaited, but not for ever": "a.pt 8 [a.pt] a.pt~ 58 [] 3 [a.pt]",
    "two programs do not wait for each other": PAIR * 2
    + "c d 8 [c d] " * 2
    + "a b 3 [a b] c d 3 [c d] c d 1 [c d]",
    "usual saves may be a second apart": PAIR + "a 0.25 [] b 1 [a b] " * 20,
    "unknown ones are told apart by their pauses": "a b 1 " * 3 + "[...] " + "a 0.25 [] b 1 [a b] " * 20,
    "a save may take over a minute": SLOWLY + "b.pt 20 [...] " + SLOWLY + "[] b.pt 1 [a.pt b.pt]",
    "a file that is longer in each save is no log": "a b+ 8 [a b] " + "a b+ 1 [a b] 7 " * 5,
    "an open log goes along": "log~ 1 " * 10 + "[] a b " + "log~ 1 " * 6 + "[a b, log]",
}
TRUNCATED_FILES = {
    "a truncated file holds its partner until both are saved again": PAIR + "a 1 b! 90 [] a b 1 [a b]",
    "so does a torn rank": "rank0 rank1 8 [rank0 rank1] rank0 1 rank1! 90 [] rank0 rank1 1 [rank0 rank1]",
    "also in a crash loop": PAIR + "a 1 b! 20 [] " * 3 + "a b 1 [a b]",
    "but not another job": "r0/m r1/m 8 [r0/m r1/m] c 8 [c] r1/m! 10 r0/m c 1 r1/m! 90 [c]",
    "a file that is always truncated holds only one save": "c! a b 10 [] c! a b 10 [a b]",
    "a truncated old step holds no whole save": "s1/a s1/b 8 [s1/a s1/b] s1/a! s2/a s2/b 8 [s2/a s2/b]",
    "a killed save right after a whole one stays": "a1 b1 8 [a1 b1] a2 b2 a3 b3! 90 [a2 b2]",
    "deleting the truncated file releases the rest": PAIR + "a b! 90 [] -b 8 [a]",
}
RESTARTS = {
    "the usual files are known": PAIR + "STOP START 20 a 3 [] b 1 [a b]",
    "also those of a slow save": (SLOWLY + "b.pt 20 ") * 2
    + "STOP START 20 [...] "
    + SLOWLY
    + "[] b.pt 1 [a.pt b.pt]",
    "times show what was saved together": "STOP a1 b1 30 a2 b2 30 START 8 [a1 b1, a2 b2]",
    "a save in progress stays whole": "a.pt b.pt 8 [a.pt b.pt] STOP a.pt b.pt~ START "
    + "3 b.pt~ " * 5
    + "[] b.pt 1 [a.pt b.pt]",
    "a truncated file holds a partner from long before": PAIR + "STOP a 8 b! START 90 []",
}
SCRIPTS = WHEN_IT_LEAVES | TRUNCATED_FILES | RESTARTS


@pytest.mark.parametrize("script", SCRIPTS.values(), ids=SCRIPTS)
def test_files_leave_as_the_script_says(script):
    assert ScriptedMirror().play(script) == script


@pytest.mark.parametrize(("following", "save"), [("a3 b3", "a3 b3"), ("best", "a2 b2 best")])
def test_files_right_after_a_save_continue_it_unless_they_are_a_whole_one(following, save):
    mirror = ScriptedMirror()
    mirror.play(f"a1 b1 8 a2 b2 1 {following} 1")
    assert list(mirror.saves.current.files) == save.split()


@pytest.mark.parametrize("files", [["step-{}.pt"], ["step-{}/model.pt", "step-{}/optimizer.pt"]])
def test_steps_leave_whole_although_each_scan_finds_a_new_one(files):
    mirror = ScriptedMirror()
    mirror.play(" ".join(name.format(0) for name in files) + " 8 [...]")
    for step in range(1, 81):
        rotated = [f"-{name.format(step - 2)}" for name in files] if step > 2 else []
        mirror.play(" ".join([*(name.format(step) for name in files), *rotated, "0.25"]))
    steps = [[name.format(step) for name in files] for step in range(81)]
    assert len(mirror.left) >= 20 and all(batch in steps for batch in mirror.left)


def test_heartbeat_holds_up_no_save_and_still_travels():
    mirror = ScriptedMirror()
    mirror.play(HEARTBEAT * 14 + "a b " + HEARTBEAT * 8 + "a " + HEARTBEAT * 3 + "b " + HEARTBEAT)
    assert [batch for batch in mirror.left if batch != ["beat"]] == [["a", "b"]] * 2
    assert mirror.left.count(["beat"]) >= 3


def test_save_of_thousands_of_files_is_one_batch():
    mirror = ScriptedMirror()
    mirror.play(" ".join(f"part{number}" for number in range(2000)) + " 6")
    assert [len(batch) for batch in mirror.left] == [2000]


@pytest.mark.parametrize(
    ("names", "batches"),
    [
        ("step1/a step1/b step2/a step2/b latest", ["step1/a step1/b", "step2/a step2/b latest"]),
        ("step1/a step2/a best.txt", ["step1/a step2/a best.txt"]),
        ("model_0.pt model_1.pt", ["model_0.pt model_1.pt"]),
        ("step5.pt best_epoch3.pt", ["step5.pt best_epoch3.pt"]),
    ],
)
def test_checkpoints_that_were_only_found_together_are_saves_of_their_own(names, batches):
    assert [" ".join(batch.names) for batch in by_checkpoint(SaveBatch(names.split()))] == batches


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("a 1", "being written"),
        ("a 8", "lacks the usual b"),
        ("a b~ 8", "b is still open"),
        ("a b! 8", "b, which is truncated"),
    ],
)
def test_status_says_why_a_file_waits(script, reason):
    mirror = ScriptedMirror()
    mirror.play(PAIR * 5 + script)
    assert reason in (mirror.saves.waiting | mirror.saves.held)["a"]
