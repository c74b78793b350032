"""A published write-ahead log of DuckDB gets a warning, until it is withdrawn."""

import pytest

from tests.helpers.mirrors.mirror_run import Run, on_peers, restart

CODE = "duckdb_wal_shared"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["files", "rollouts"])
def test_warning_names_the_pattern_and_outlasts_the_file(tmp_path, caplog, kind) -> None:
    @on_peers(kind, share=[{"kind": kind}])
    async def story(run: Run) -> None:
        await run.save("batch-1.duckdb", "journal.wal")
        assert not run.problem(CODE)
        await run.save("batch-1.duckdb.wal", "batch-2.duckdb.wal")
        await run.save(delete="batch-1.duckdb.wal batch-2.duckdb.wal")
        assert "--exclude '*.duckdb.wal'" in run.problem(CODE)
        assert caplog.text.count("--exclude '*.duckdb.wal'") == 1

        await run.a.stop()
        run.a.settings["share"] = [{"kind": kind, "exclude": ["*.duckdb.wal"]}]
        await restart(run)
        for number in (1, 2):
            artifact = f"{kind}/a/batch-{number}.duckdb.wal"
            assert f"withdraw {artifact}" in run.problem(CODE) and "--exclude" not in run.problem(CODE)
            await run.a.peer.withdraw(artifact)
        assert not run.problem(CODE)

    story(tmp_path)
