"""Tests for the ``tq bench`` command, with fake scenarios."""

import json
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tq.bench import host_info, report, run
from tq.bench.measurements import Measurement
from tq.bench.scenarios import Scale
from tq.devserver.processes import ProcessFailed


def fast(_scale: Scale) -> Iterator[Measurement]:
    yield Measurement("F", "fast thing", 12_345, "/s", 10_000, "higher", "a note", is_headline=True)


def later(_scale: Scale) -> Iterator[Measurement]:
    yield Measurement("L", "needs more nodes", None, "ms", None, "lower", "not yet")


def broken(_scale: Scale) -> Iterator[Measurement]:
    raise ProcessFailed("the broker died\nbroker | its last words")
    yield  # a scenario is a generator


@pytest.fixture(autouse=True)
def scenarios(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "SCENARIOS", {"F": fast, "L": later, "broken": broken})
    monkeypatch.setattr(host_info, "gather", partial(host_info.gather, syncs=3, busy_seconds=0.01))


def test_text_output_lists_every_measurement(capsys: pytest.CaptureFixture[str]) -> None:
    assert run.main(["F", "L"]) == 0
    out, err = capsys.readouterr()
    assert "fast thing" in out
    assert "12,300 /s" in out
    assert "needs more nodes" in out
    assert "fast thing" in err, "results are reported as they arrive"


def test_stdout_contains_only_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert run.main(["--json", "F", "L"]) == 0
    document = json.loads(capsys.readouterr().out)
    assert [(line["scenario"], line["value"], line["kept"]) for line in document["lines"]] == [
        ("F", 12_345, True),
        ("L", None, None),
    ]


def test_output_is_written_between_the_markers(tmp_path: Path) -> None:
    page = tmp_path / "performance.md"
    page.write_text(f"# Title\n{report.BEGIN}\n{report.END}\nend\n", "utf-8")
    assert run.main(["--output", str(page), "F"]) == 0
    text = page.read_text("utf-8")
    assert "\n| fast thing | 12,300 /s |\n" in text
    assert text.startswith("# Title\n")
    assert text.endswith("end\n")


def test_separate_table_leaves_the_main_table_unchanged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "SEPARATE_TABLES", ("F",))
    page = tmp_path / "performance.md"
    page.write_text("\n".join([report.BEGIN, "old", report.END, *report.get_markers(scenario="F"), "end"]), "utf-8")
    assert run.main(["--output", str(page), "F"]) == 0
    main, own = page.read_text("utf-8").split(report.get_markers(scenario="F")[0])
    assert main == f"{report.BEGIN}\nold\n{report.END}\n"
    assert "| fast thing |" in own
    assert run.main(["--output", str(page), "F", "L"]) == 0
    assert "old" not in page.read_text("utf-8")
    assert page.read_text("utf-8").count("fast thing") == 1


def test_page_without_markers_is_rejected_before_measuring(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    page = tmp_path / "other.md"
    page.write_text("text", "utf-8")
    assert run.main(["--output", str(page), "F"]) == 2
    assert run.main(["--output", str(tmp_path / "absent.md"), "F"]) == 2
    assert "markers" in capsys.readouterr().err
    assert page.read_text("utf-8") == "text"


def test_nodes_option_is_passed_to_scenarios(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[int] = []

    def probe(scale: Scale) -> Iterator[Measurement]:
        seen.append(scale.nodes)
        return fast(scale)

    monkeypatch.setattr(run, "SCENARIOS", {"look": probe, "features": broken})
    assert run.main(["--nodes", "3", "--quick"]) == 0
    assert run.main(["--nodes", "2"]) == 2
    assert seen == [3]


def test_user_credentials_are_hidden_from_scenarios(monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in run.ACCESS_VARIABLES:
        monkeypatch.setenv(variable, "of another cluster")

    def probe(scale: Scale) -> Iterator[Measurement]:
        assert not {*run.ACCESS_VARIABLES} & {*os.environ}
        return fast(scale)

    monkeypatch.setattr(run, "SCENARIOS", {"look": probe})
    assert run.main(["look"]) == 0


def test_unknown_scenario_error_lists_the_choices(capsys: pytest.CaptureFixture[str]) -> None:
    assert run.main(["F", "S99"]) == 2
    assert "S99. Choose from F, L, broken" in capsys.readouterr().err


def test_usage_errors_exit_with_2_and_help_with_0() -> None:
    assert run.main(["--no-such-option"]) == 2
    assert run.main(["--seconds", "0"]) == 2
    assert run.main(["--seconds", "nan"]) == 2
    assert run.main(["--rounds", "0"]) == 2
    assert run.main(["--help"]) == 0


def test_failed_process_is_reported_with_its_log(capsys: pytest.CaptureFixture[str]) -> None:
    assert run.main(["F", "broken"]) == 1
    assert "its last words" in capsys.readouterr().err


def test_error_lists_the_markers_that_a_page_needs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    page = tmp_path / "results.md"
    assert run.main(["--output", str(page), "F"]) == 2
    page.write_text(capsys.readouterr().err, "utf-8")
    assert run.main(["--output", str(page), "F"]) == 0


def test_documentation_has_the_markers() -> None:
    docs = Path(__file__).resolve().parents[3] / "docs"
    assert report.has_markers(docs / "reference" / "performance.md", scenario="features")


def test_seconds_option_sets_the_load_durations(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[Scale] = []

    def probe(scale: Scale) -> Iterator[Measurement]:
        seen.append(scale)
        return fast(scale)

    monkeypatch.setattr(run, "SCENARIOS", {"look": probe})
    assert run.main(["--seconds", "2", "look"]) == 0
    assert (seen[0].seconds, seen[0].work_seconds, seen[0].drain_tasks) == (2, 6, 10_000)


def test_all_results_come_from_the_best_round(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    values = iter([(3.0, 30.0), (1.0, 50.0), (2.0, 10.0)])

    def noisy(_scale: Scale) -> Iterator[Measurement]:
        seconds, p99 = next(values)
        yield Measurement("N", "seconds", seconds, "s", None, "lower")
        yield Measurement("N", "p99", p99, "ms", None, "lower")

    monkeypatch.setattr(run, "SCENARIOS", {"N": noisy, "L": later})
    assert run.main(["--json", "--rounds", "3", "N"]) == 0
    assert [line["value"] for line in json.loads(capsys.readouterr().out)["lines"]] == [1.0, 50.0]
    assert run.main(["--rounds", "2", "L"]) == 0


def test_highest_rate_is_the_best_round() -> None:
    slow, quick = ([Measurement("N", "w", value, "/s", None, "higher")] for value in (1.0, 2.0))
    assert run.pick_best_round([slow, quick, slow]) is quick


@pytest.mark.parametrize(("better", "value"), [("lower", 5.0), ("higher", 0.0)])
def test_round_without_a_value_is_the_worst(better: str, value: float) -> None:
    missing, measured = ([Measurement("N", "w", result, "ms", None, better)] for result in (None, value))
    assert run.pick_best_round([missing, measured]) is measured
    assert run.pick_best_round([missing]) is missing
