"""Test Shoal with the lowest versions that pyproject.toml allows: `make lowest`.

They are installed over those of .venv, which has all that is not named, so that this takes minutes.
torch stays as it is there, since each further build of it is as large as all else together.
"""

import re
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

HOME = Path(__file__).parents[1]
PLACE = HOME / ".venv-lowest"
# These are for developers, and have one version.
NOT_FOR_USERS = ("dev", "docs", "fuzz")
# Together they use every library: a mesh is founded, trains and is served; adapters are merged and
# exported; and all kinds of files, privacy and trackers.
TESTS = (
    "tests/integration/test_serving.py",
    "tests/kinds/test_kinds.py::test_adapters_open_in_peft_and_answer_as_their_users_expect",
    "tests/node/test_adapters.py::test_a_mesh_is_founded_on_a_models_directory",
    "tests/node/models/test_open_files.py::test_adapters_are_added_to_their_base",
    "tests/node/telemetry/test_trackers.py",
    "tests/training/privacy/test_budget.py::test_the_noise_is_the_least_that_lasts",
    "tests/training/test_kinds_of_files.py",
)


def lowest_versions() -> list[str]:
    """Return NAME==VERSION for each library that users install."""
    project = tomllib.loads((HOME / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"].items()
    libraries = [each for name, extra in extras if name not in NOT_FOR_USERS for each in extra]
    found = (
        re.match(r"([\w-]+)>=([\w.]+)", each) for each in (*project["dependencies"], *libraries)
    )
    return [f"{each[1]}=={each[2]}" for each in found if each and each[1] != "torch"]


def uv_pip(*words: str | Path, given: str = "") -> set[str]:
    """Return the lines that `uv pip` prints."""
    command = [sys.executable, "-m", "uv", "pip", *words]
    return set(subprocess.check_output(command, input=given, text=True).splitlines())


def other_versions() -> set[str]:
    """Return NAME==VERSION for the lowest ones and all that they need, where .venv has another."""
    present = uv_pip("freeze", "--exclude-editable")
    # Versions that stand in the file of results are kept where they can be.
    results, torch = PLACE / "versions.txt", PLACE / "torch.txt"
    results.write_text("\n".join(present))
    torch.write_text("torch")
    how = ("--no-header", "--no-annotate", "--excludes", torch, "--output-file", results)
    uv_pip("compile", "--quiet", *how, "-", given="\n".join(lowest_versions()))
    return set(results.read_text().splitlines()) - present


def main() -> int:
    """Install and test them; returns the exit code."""
    venv.create(PLACE, clear=True, symlinks=True)
    python = PLACE / "bin" / "python"
    here = sysconfig.get_path("purelib")
    own = sysconfig.get_path("purelib", vars={"base": str(PLACE), "platbase": str(PLACE)})
    # Also reads the .pth files there, one of which has Shoal itself.
    (Path(own) / "all_else.pth").write_text(f"import site; site.addsitedir({here!r})\n")
    uv_pip("install", "--quiet", "--python", python, "--no-deps", *other_versions())
    # Older libraries warn of what newer ones have mended.
    how = ("-q", "--durations", "10", "-W", "default")
    tested = subprocess.run([python, "-m", "pytest", *how, *TESTS], cwd=HOME)
    # wandb 0.26 leaves an empty file where it runs.
    (HOME / "tea_debug.log").unlink(missing_ok=True)
    return tested.returncode


if __name__ == "__main__":
    sys.exit(main())
