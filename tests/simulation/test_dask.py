"""Sweeps on a local two-worker Dask cluster give the same results as one process."""

from pathlib import Path

import pytest

from ringgossip.cli import main
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.sweep import Here, engine, sweep

pytest.importorskip("distributed")


@pytest.mark.slow
def test_local_dask_cluster_matches_single_process(tmp_path: Path) -> None:
    path = tmp_path / "small.yaml"
    path.write_text("peers: 3\nsafety: 3\nliveness: {within: 30}\n")
    story = read_story(path)
    with engine("dask", 2) as executor:
        there = sweep(story, range(4), executor, jobs=2)
    here = sweep(story, range(4), Here())
    assert there.passed and there.as_dict() == here.as_dict()


@pytest.mark.slow
def test_a_running_scheduler_sweeps_and_writes_the_same_rows(tmp_path: Path) -> None:
    from distributed import LocalCluster

    path = tmp_path / "small.yaml"
    path.write_text("peers: 3\nsafety: 3\nliveness: {within: 30}\n")
    asked = ["simulate", str(path), "--sweep", "peers=2,4", "--seeds", "0..1"]
    # Workers run in separate processes, as they would on other machines.
    with LocalCluster(n_workers=2, threads_per_worker=1, host="127.0.0.1", dashboard_address=None) as cluster:
        dask = ["--engine", "dask", "--scheduler", cluster.scheduler_address, "--jobs", "2"]
        assert main([*asked, *dask, "--csv", str(tmp_path / "there.csv")]) == 0
    assert main([*asked, "--csv", str(tmp_path / "here.csv")]) == 0
    assert (tmp_path / "there.csv").read_text() == (tmp_path / "here.csv").read_text()
