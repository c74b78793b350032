"""Exit codes and one-line errors of the command line, and the `config`, `init` and `enroll` commands."""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import ringgossip
from ringgossip.cli import main
from ringgossip.cli.app import COMMANDS, app
from ringgossip.errors import CredentialsError
from tests.helpers.facts import Saying, says

SMALL = "cluster: ringrift\nnode: gpu-1\ndata: /d\n"

Captured = pytest.CaptureFixture[str]


def command_that(raises: Callable[[], object]) -> Callable[..., object]:
    """Return a replacement for the CLI's entry point that only calls `raises`."""

    def run(*_: object, **__: object) -> object:
        return raises()

    return run


def test_help_begins_with_files_and_offers_a_name_of_your_own(capsys: Captured) -> None:
    assert main(["--help"]) == 0
    _usage, first, *rest = capsys.readouterr().out.split("\n\n")
    assert "files" in first and "games" not in first and "dataset=" in "".join(rest)


@pytest.mark.parametrize("arguments", [[], ["--help"], ["-h"]])
def test_help_lists_every_command_with_its_summary(arguments: list[str], capsys: Captured) -> None:
    assert main(arguments) == 0
    told = capsys.readouterr().out
    for name, (_, sentence) in COMMANDS.items():
        assert f"{name} " in told
        assert sentence.split(":")[0] in " ".join(told.split())


@pytest.mark.parametrize("name", list(COMMANDS))
def test_every_command_has_help(name: str, capsys: Captured) -> None:
    assert main([name, "--help"]) == 0
    told = capsys.readouterr().out
    assert f"ringgossip {name}" in told
    assert "--json" in told or name == "link", "whose standard output is the bytes of a peer"


def modules_after(arguments: list[str]) -> set[str]:
    """Return what a fresh interpreter has loaded after one command."""
    code = f"import sys; from ringgossip.cli import main; main({arguments}); print(*sys.modules, sep='\\n')"
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    return set(done.stdout.splitlines())


def test_help_loads_no_command_and_nothing_heavy() -> None:
    loaded = modules_after(["--help"])
    assert not loaded & {"rich", "trio", "cryptography", "pydantic", "yaml", "ssl", "sqlite3"}
    ours = {name for name in loaded if name.startswith("ringgossip.")}
    light = ("_base", "_base.inherited_signals", "cli", "cli.app", "errors")
    assert ours == {f"ringgossip.{name}" for name in light}


def test_a_command_loads_no_module_of_other_commands() -> None:
    loaded = modules_after(["init", "--help"])
    assert "ringgossip.cli.authority" in loaded
    assert not loaded & {"ringgossip.cli.artifacts", "ringgossip.cli.config", "cryptography"}


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["inti"], "error: ... 'inti' ... 'init' ... `ringgossip --help`"),
        (["zzz"], "error: there is no command 'zzz' (see `ringgossip --help`)"),
        (["init"], "error: Missing argument 'DIR' (see `ringgossip init --help`)"),
    ],
)
def test_wrong_usage_is_one_line_and_code_two(arguments: list[str], complaint: str, capsys: Captured) -> None:
    assert main(arguments) == 2
    captured = capsys.readouterr()
    assert (captured.out, captured.err.splitlines()) == ("", [Saying(complaint)])


def test_an_unknown_option_is_one_line_and_code_two(capsys: Captured) -> None:
    assert main(["init", "x", "--cluster", "c", "--colour"]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert line.startswith("error: ")
    assert "--colour" in line


def test_json_leaves_standard_output_empty_when_a_command_fails(tmp_path: Path, capsys: Captured) -> None:
    assert main(["enroll", str(tmp_path / "none"), "--node", "a", "--json"]) == 1
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith("error: ")


def interrupt() -> object:
    raise KeyboardInterrupt


def refuse() -> object:
    raise CredentialsError("expired: enroll this node again")


def refuse_from_a_task() -> object:
    raise ExceptionGroup(
        "tasks", [ExceptionGroup("inner", [CredentialsError("expired: enroll this node again")])]
    )


def interrupt_a_task() -> object:
    raise BaseExceptionGroup("tasks", [KeyboardInterrupt()])


def open_what_is_not_there() -> object:
    return Path("/nowhere/at/all").read_bytes()


@pytest.mark.parametrize(
    ("doing", "code", "line"),
    [
        (refuse, 1, "error: expired: enroll this node again"),
        (refuse_from_a_task, 1, "error: expired: enroll this node again"),
        (interrupt, 130, "error: stopped"),
        (interrupt_a_task, 130, "error: stopped"),
        (open_what_is_not_there, 1, "error: /nowhere/at/all: No such file or directory"),
    ],
)
def test_error_inside_a_command_is_one_line(
    doing: Callable[[], object], code: int, line: str, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "main", command_that(doing))
    assert main([]) == code
    assert capsys.readouterr().err.splitlines() == [line]


def test_unexpected_exception_keeps_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    def bug() -> object:
        raise ExceptionGroup("tasks", [ZeroDivisionError()])

    monkeypatch.setattr(app, "main", command_that(bug))
    with pytest.raises(ZeroDivisionError):
        main([])


def test_command_result_is_the_exit_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "main", command_that(lambda: 1))
    assert main([]) == 1


def test_broken_pipe_is_silent() -> None:
    command = f"{sys.executable} -m ringgossip --help | true"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False, timeout=60)
    assert done.stderr == ""


# --- config ---------------------------------------------------------------------


@pytest.mark.parametrize("words", [["config"], ["config", "show"]])
def test_config_shows_every_value_and_its_origin(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    monkeypatch.setenv("RINGGOSSIP_PATIENCE", "20")
    (tmp_path / "node.yaml").write_text(SMALL)
    assert main([*words, "--origin", "--config", str(tmp_path / "node.yaml")]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert ["node", "node.yaml:2", "gpu-1"] in rows
    assert ["patience", "environment", "RINGGOSSIP_PATIENCE", "seconds", "20"] in rows
    assert ["memory.in_flight_bytes", "default", "bytes", "67108864"] in rows


@pytest.mark.parametrize("before", [True, False])
def test_config_as_json_is_one_object(tmp_path: Path, capsys: Captured, before: bool) -> None:
    (tmp_path / "node.yaml").write_text(SMALL + "seeds: [a:1]\n")
    options = ["--config", str(tmp_path / "node.yaml"), "--origin", "--json"]
    assert main(["config", *options, "show"] if before else ["config", "show", *options]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert shown["config"]["seeds"] == ["a:1"]
    assert shown["origins"]["seeds"] == "node.yaml:4"
    assert shown["config"]["status"] is None


def test_config_check_passes_or_lists_every_error(tmp_path: Path, capsys: Captured) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(SMALL)
    assert main(["config", "check", "--config", str(path)]) == 0
    assert "good, for node gpu-1 of cluster ringrift" in capsys.readouterr().out
    path.write_text(SMALL + "sedes: []\nrole: boss\n")
    assert main(["config", "check", "--config", str(path)]) == 2
    first, second = capsys.readouterr().err.splitlines()
    assert first == Saying(f"error: {path}:4:1: sedes: ... 'seeds'")
    assert second.startswith(f"error: {path}:5:7: role: 'boss' is none of")


def test_config_check_names_a_shared_folder_that_is_not_there(tmp_path: Path, capsys: Captured) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(f"{SMALL}share: [{{kind: npz, folder: {tmp_path}}}, {{kind: npz, folder: nowhere}}]\n")
    assert main(["config", "check", "--config", str(path), "--json"]) == 0
    told = json.loads(capsys.readouterr().out)["notices"]
    assert told == [Saying(f"share: ... no folder {tmp_path / 'nowhere'}")]


def test_config_check_checks_the_credentials(tmp_path: Path, capsys: Captured) -> None:
    path, authority = tmp_path / "node.yaml", tmp_path / "ca"
    path.write_text(f"{SMALL}credentials: {authority / 'nodes' / 'gpu-2'}\n")
    assert main(["config", "check", "--config", str(path)]) == 0
    assert says(capsys.readouterr().err, "note: ... no credentials")
    assert main(["init", str(authority), "--cluster", "ringrift"]) == 0
    assert main(["enroll", str(authority), "--node", "gpu-2"]) == 0
    assert main(["config", "check", "--config", str(path)]) == 0
    assert says(capsys.readouterr().err, "gpu-2 of ringrift ... gpu-1 of ringrift")
    path.write_text(path.read_text().replace("node: gpu-1", "node: gpu-2"))
    assert main(["config", "check", "--config", str(path)]) == 0
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("words", [["peer"], ["config"], ["config", "check"]])
def test_missing_config_error_lists_the_alternatives(
    tmp_path: Path, words: list[str], capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(words) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert line == (
        Saying(
            "error: ... node.yaml ... --config FILE ... "
            "RINGGOSSIP_CLUSTER, RINGGOSSIP_NODE, RINGGOSSIP_DATA, RINGGOSSIP_CREDENTIALS"
        )
    )


# --- init and enroll --------------------------------------------------------------


def test_init_and_enroll_print_the_next_steps(tmp_path: Path, capsys: Captured) -> None:
    authority = tmp_path / "ca"
    assert main(["init", str(authority), "--cluster", "ringrift"]) == 0
    assert f"ringgossip enroll {authority} --node NAME" in capsys.readouterr().out
    deep = tmp_path / "a" / "b" / "node-1"
    assert main(["enroll", str(authority), "--node", "node-1", "-o", str(deep)]) == 0
    told = capsys.readouterr().out
    assert f"scp -p {deep}/* node-1:/etc/ringgossip/" in told
    assert "ringgossip peer --config" in told
    assert (deep / "node.key").stat().st_mode & 0o077 == 0


def test_the_node_yaml_that_enroll_prints_is_accepted(tmp_path: Path, capsys: Captured) -> None:
    assert main(["init", str(tmp_path / "ca"), "--cluster", "ringrift"]) == 0
    assert main(["enroll", str(tmp_path / "ca"), "--node", "node-1"]) == 0
    told = capsys.readouterr().out.splitlines()
    keys = ("cluster:", "node:", "data:", "credentials:", "seeds:")
    printed = [line.strip() for line in told if line.strip().startswith(keys)]
    assert len(printed) == len(keys)
    (tmp_path / "node.yaml").write_text("\n".join(printed))
    assert main(["config", "check", "--config", str(tmp_path / "node.yaml")]) == 0


def test_init_and_enroll_print_one_json_object(tmp_path: Path, capsys: Captured) -> None:
    folder = str(tmp_path / "ca")
    assert main(["init", folder, "--cluster", "ringrift", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"cluster": "ringrift", "folder": folder}
    for generation in (1, 2):
        assert main(["enroll", folder, "--node", "gpu-1", "--json", "--data", "/unused"]) == 0
        assert json.loads(capsys.readouterr().out) == {
            "cluster": "ringrift",
            "node": "gpu-1",
            "generation": generation,
            "folder": f"{folder}/nodes/gpu-1",
            "may": None,
            "reads": None,
        }


@pytest.mark.parametrize("name", ["../gpu", "", "a" * 65, "a\nb"])
def test_enroll_refuses_unsafe_node_names(tmp_path: Path, capsys: Captured, name: str) -> None:
    main(["init", str(tmp_path / "ca"), "--cluster", "ringrift"])
    capsys.readouterr()
    assert main(["enroll", str(tmp_path / "ca"), "--node", name]) == 2
    assert "is not a node name" in capsys.readouterr().err
    assert not (tmp_path / "ca" / "nodes").exists()


def test_the_same_command_runs_as_a_module() -> None:
    command = [sys.executable, "-m", "ringgossip", "--version"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout == f"ringgossip, version {ringgossip.__version__}\n"


def test_closed_standard_streams_do_not_change_the_exit_code() -> None:
    command = f"{sys.executable} -m ringgossip config explain nothing >&- 2>&- <&-; echo $?"
    ended = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=True)
    assert (ended.stdout, ended.stderr) == ("2\n", "")
    command = f"{sys.executable} -m ringgossip --help >&-"
    ended = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
