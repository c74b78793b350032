"""`ringgossip simulate`: run a story (a scenario) with simulated peers, and check its promises.

It runs one seed or many, shrinks a failing fault plan, or compares two runs. With `--explore` it draws
random stories, and with `--truth` it reproduces published experiments.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import Any, get_args

import click
from click.core import ParameterSource

import ringgossip
from ringgossip._base.text import quoted
from ringgossip.cli.options import json_option, unused_data_option
from ringgossip.cli.output import emit, table
from ringgossip.config.checks import did_you_mean
from ringgossip.config.yaml_nodes import read_document
from ringgossip.errors import UsageError

# --- installed stories ------------------------------------------------------------------------

FOLDER = Path(ringgossip.__file__).parent / "stories"


def story_file(given: Path) -> Path:
    """Resolve a path, or the name of an installed story, to a file.

    An existing file takes precedence. Raises `UsageError` for a name that is neither.
    """
    if given.exists() or given.suffix or len(given.parts) != 1:
        return given
    installed = FOLDER / f"{given}.yaml"
    if installed.is_file():
        return installed
    hint = did_you_mean(str(given), _names())
    raise UsageError(
        f"there is no file and no story {str(given)!r}{hint} (`ringgossip simulate --list` names them)"
    )


def list_stories(as_json: bool) -> int:
    """Print every installed story with the first sentence of its description."""
    stories = [
        {"name": name, "about": _about(name), "path": str(FOLDER / f"{name}.yaml")} for name in _names()
    ]
    rows = [(story["name"], story["about"]) for story in stories]
    emit({"stories": stories}, as_json, lambda: table(("story", "about"), rows))
    return 0


def list_settings(as_json: bool) -> int:
    """Print every setting of the protocol that a story may change, with its default."""
    from ringgossip.protocol.settings import ProtocolSettings, setting_types

    defaults = ProtocolSettings()
    found = [
        {"name": name, "default": attrgetter(name)(defaults), "unit": _unit(hint)}
        for name, hint in setting_types().items()
    ]
    rows = [(each["name"], str(each["default"]), each["unit"]) for each in found]
    emit({"settings": found}, as_json, lambda: table(("setting", "default", "unit"), rows))
    return 0


def _unit(hint: Any) -> str:
    """Return the unit in a type's annotations, also inside an optional type."""
    for part in (*getattr(hint, "__metadata__", ()), *(each for each in get_args(hint) if each is not hint)):
        unit = getattr(part, "unit", None) or (_unit(part) if get_args(part) else "")
        if unit:
            return str(unit)
    return ""


def _names() -> list[str]:
    return sorted(path.stem for path in FOLDER.glob("*.yaml"))


def _about(name: str) -> str:
    said = read_document(FOLDER / f"{name}.yaml").value
    about = str(said.get("about", "")) if isinstance(said, Mapping) else ""
    first, stop, _ = about.partition(". ")
    return first + stop.strip()


# --- the command ------------------------------------------------------------------------------


def _seed_range(_: click.Context, __: click.Parameter, value: str | None) -> range | None:
    if value is None:
        return None
    first, dots, last = value.partition("..")
    with suppress(ValueError):
        low = int(first)
        high = int(last) if dots else low
        if 0 <= low <= high < 2**63 and high - low < 10_000_000:
            return range(low, high + 1)
    raise click.BadParameter(f"{value!r} is not a range of seeds: write for example 0..999")


# Parameters that apply only to stories, not to --truth.
_STORY_ONLY = (
    "story_path", "seed", "seeds", "nodes", "supposed", "shrink", "diff", "explain", "trace", "only",
    "report", "sweep", "csv", "plot", "measures", "explore",
)  # fmt: skip


# option -> the options that it cannot be combined with.
_CONFLICTS = {
    "explore": ("nodes", "diff", "sweep", "csv", "plot"),
    "diff": ("seed", "seeds", "shrink", "trace", "report"),
    "sweep": ("shrink", "diff", "trace", "report"),
    "csv": ("shrink", "diff", "trace", "report"),
    "seeds": ("seed", "shrink", "trace"),
    "shrink": ("trace", "report", "explain"),
    "explain": ("diff", "seeds", "sweep", "csv", "trace", "report"),
}


def _refuse_together(context: click.Context) -> None:
    """Raise `UsageError` for combinations in which an option would be silently ignored."""
    source = context.get_parameter_source
    given = {name for name in context.params if source(name) is not ParameterSource.DEFAULT}
    for name, others in _CONFLICTS.items():
        for other in others:
            if name in given and other in given:
                raise UsageError(f"--{name} and --{other} cannot be combined: leave out one")
    for name in ("jobs", "engine", "scheduler"):
        if name in given and not given & {"seeds", "sweep"}:
            raise UsageError(f"--{name} applies to many runs: give --seeds A..B too, or leave it out")
    if "only" in given and "trace" not in given:
        raise UsageError("--only requires --trace")
    if "measures" in given and "sweep" not in given:
        raise UsageError("--measure requires --sweep; a single run shows every measure")
    _refuse_scheduler_alone(context)


def _refuse_scheduler_alone(context: click.Context) -> None:
    if context.params["scheduler"] is not None and context.params["engine"] != "dask":
        raise UsageError("--scheduler requires --engine dask")


def _writable(name: str, path: Path | None) -> None:
    """Raise `UsageError` if the output file cannot be written, before any time is spent on runs."""
    if path is None:
        return
    if path.is_dir():
        raise UsageError(f"--{name} {path}: is a directory; name a file")
    if not path.parent.is_dir():
        raise UsageError(f"--{name} {path}: there is no directory {path.parent}")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise UsageError(f"--{name} {path}: permission denied")


def _refuse_with_truth(context: click.Context) -> None:
    for name in _STORY_ONLY:
        if context.get_parameter_source(name) is not ParameterSource.DEFAULT:
            said = {"story_path": "STORY.yaml", "supposed": "--if", "measures": "--measure"}.get(
                name, f"--{name}"
            )
            raise UsageError(f"--truth runs published experiments, not a story: leave out {said}")


def _refuse_with_explore(context: click.Context) -> None:
    given = context.params
    if given["story_path"] is not None or given["supposed"]:
        raise UsageError(f"--explore draws its own stories: leave out {given['story_path'] or '--if'}")
    if given["seeds"] is not None and given["report"] is not None:
        raise UsageError("--report shows one seed of --explore: give --seed N instead of --seeds")


@click.command("simulate")
@click.argument("story_path", metavar="[STORY]", required=False,
                type=click.Path(path_type=Path, dir_okay=False))  # fmt: skip
@click.option("--list", "listed", is_flag=True, help="List the installed stories.")
@click.option("--settings", "show_settings", is_flag=True,
              help="List the settings of the protocol that a story may change.")  # fmt: skip
@click.option("--seed", type=click.IntRange(0), default=0, show_default=True, help="Run this seed.")
@click.option("--seeds", callback=_seed_range, metavar="A..B", help="Run all of these seeds.")
@click.option("--jobs", type=click.IntRange(1, 256), default=1, show_default=True,
              help="Worker processes for --seeds, --sweep and --truth.")  # fmt: skip
@click.option("--engine", type=click.Choice(["processes", "dask"]), default="processes", show_default=True,
              help="Run --seeds, --sweep and --truth in local processes or on Dask.")  # fmt: skip
@click.option("--scheduler", metavar="ADDRESS", help="A running Dask scheduler; otherwise one is started.")
@click.option("--nodes", type=click.IntRange(1, 10_000), help="Number of peers, instead of the story's.")
@click.option("--if", "supposed", multiple=True, metavar="WHAT",
              help="Add a fault or task, such as 'crash: {peer: gpu-1}'; may be repeated.")  # fmt: skip
@click.option("--sweep", multiple=True, metavar="KEY=A,B,...",
              help="Run with each value: peers=50,200, network.loss=0,0.1; may be repeated.")  # fmt: skip
@click.option("--csv", type=click.Path(path_type=Path),
              help="Write one row per run to this file; resume if it exists.")  # fmt: skip
@click.option("--plot", type=click.Path(path_type=Path), help="Plot the medians of a --sweep to this file.")
@click.option("--measure", "measures", multiple=True, metavar="NAME",
              help="Show this measure of --sweep; may be repeated.")  # fmt: skip
@click.option("--shrink", is_flag=True, help="If the seed fails: find the fewest faults that still break it.")
@click.option(
    "--diff", nargs=2, metavar="A B", help="Show the first event in which two seeds or traces differ."
)
@click.option(
    "--explain", metavar="PROMISE", help="Show the last events that explain why a promise held or broke."
)
@click.option("--trace", type=click.Path(path_type=Path), help="Write every event of the run to this file.")
@click.option("--only", multiple=True, metavar="KEY=VALUE",
              help="With --trace: only events of this peer=NAME, kind=WORD or time=A..B.")  # fmt: skip
@click.option("--report", type=click.Path(path_type=Path), help="Write a report as one HTML file.")
@click.option("--explore", is_flag=True,
              help="Instead of a STORY, run a random one for each seed, and shrink what fails.")  # fmt: skip
@click.option("--truth", is_flag=True, help="Repeat published experiments, and compare the figures.")
@click.option("--study", "studies", multiple=True, metavar="NAME",
              help="With --truth: run only this study, or your own study file; may be repeated.")  # fmt: skip
@click.option("--quick", is_flag=True, help="With --truth: fewer runs, and skip the slow cases.")
@json_option
@unused_data_option
@click.pass_context
def simulate_command(
    context: click.Context,
    story_path: Path | None,
    listed: bool,
    show_settings: bool,
    seed: int,
    seeds: range | None,
    jobs: int,
    engine: str,
    scheduler: str | None,
    nodes: int | None,
    supposed: tuple[str, ...],
    sweep: tuple[str, ...],
    csv: Path | None,
    plot: Path | None,
    measures: tuple[str, ...],
    shrink: bool,
    diff: tuple[str, str] | None,
    explain: str | None,
    trace: Path | None,
    only: tuple[str, ...],
    report: Path | None,
    explore: bool,
    truth: bool,
    studies: tuple[str, ...],
    quick: bool,
    as_json: bool,
) -> int:
    """Run a simulated cluster, and check that its promises (safety and liveness properties) hold.

    STORY is a scenario: the name of an installed story (see --list), your own story file, or your
    distributed_hosts.yaml, which simulates an ordinary day on its hosts.

    The peers run the production protocol code; time, network and disks are simulated. The same seed gives the
    same run. Exit code 1 if a promise is broken.

    --explore takes no story: each seed draws a small cluster, its configuration, and what its users and
    faults do. Each kind of failure is printed as a small story that replays it.

    --truth takes no story: it reproduces published experiments. Exit code 1 if a result differs from the
    published one.
    """
    if listed:
        return list_stories(as_json)
    if show_settings:
        return list_settings(as_json)
    if truth:
        _refuse_with_truth(context)
        _refuse_scheduler_alone(context)
        from ringgossip.cli.simulate.truth import run as run_truth

        return run_truth(
            studies, quick=quick, jobs=jobs, engine_name=engine, scheduler=scheduler, as_json=as_json
        )
    if studies or quick:
        raise UsageError(f"{'--study' if studies else '--quick'} requires --truth")
    if explore:
        _refuse_with_explore(context)
    elif story_path is None:
        raise UsageError("which story? Name one, such as flash_crowd, or a file; --list shows all stories")
    from ringgossip.cli.simulate.seeds import compare_seeds, explain_promise, run_many, run_one, shrink_seed
    from ringgossip.simulation.stories.schema import read_story, suppose

    _refuse_together(context)
    for name in ("report", "trace", "csv", "plot"):
        _writable(name, context.params[name])
    if story_path is None:
        from ringgossip.cli.simulate.explore import EXPLORE_COMMAND
        from ringgossip.cli.simulate.explore import run as run_search
        from ringgossip.simulation.explore.search import drawn

        if seeds is not None or shrink:
            chosen = seeds or range(seed, seed + 1)
            return run_search(chosen, jobs=jobs, engine_name=engine, scheduler=scheduler, as_json=as_json)
        if explain is not None:
            return explain_promise(seed, explain, story=drawn(seed), again=EXPLORE_COMMAND, as_json=as_json)
        story = drawn(seed)
        return run_one(
            seed, story=story, again=EXPLORE_COMMAND, as_json=as_json, trace=trace, only=only, report=report
        )
    file = story_file(story_path)
    if sweep or csv is not None or plot is not None:
        from ringgossip.cli.simulate.sweep import USUAL
        from ringgossip.cli.simulate.sweep import run as run_sweep

        return run_sweep(
            sweep, seeds if seeds is not None else [seed], path=file, nodes=nodes, supposed=supposed,
            measures=measures or USUAL, as_json=as_json, jobs=jobs, engine_name=engine,
            scheduler=scheduler, csv_path=csv, plot_path=plot,
        )  # fmt: skip
    story = read_story(file)
    if nodes is not None:
        story = story.scaled(nodes)
    for each in supposed:
        story = suppose(story, each)
    # The command that replays this run, without its --seed.
    again = f"ringgossip simulate {quoted(story_path)}"
    again += f" --nodes {nodes}" if nodes is not None else ""
    again += "".join(f" --if {quoted(each)}" for each in supposed)
    common: dict[str, Any] = {"story": story, "again": again, "as_json": as_json}
    if diff is not None:
        return compare_seeds(*diff, **common)
    if seeds is not None:
        return run_many(seeds, jobs=jobs, engine_name=engine, scheduler=scheduler, report=report, **common)
    if shrink:
        return shrink_seed(seed, path=file, **common)
    if explain is not None:
        return explain_promise(seed, explain, **common)
    return run_one(seed, trace=trace, only=only, report=report, **common)
