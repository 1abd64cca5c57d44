"""Compare the apps of examples/flower on Shoal with Flower's own runs. Prints JSON lines.

    python -m benchmarks.flower_apps [--apps pytorch sklearn opacus xgboost]

Flower runs each app with a SuperLink and three SuperNodes. Shoal runs it as a job of three separate
operators, once undisturbed and once with a `kill -9` of another site in each round. A line has the
largest differences between the arrays that the app has saved. rivals/install.sh installs Flower.
"""

import argparse
import json
from pathlib import Path

import shoal
from benchmarks.federated.processes import exit_on_signals
from benchmarks.rivals.places import FLOWER_READY
from benchmarks.round_time import FLOWER, HOST, Run, new_run
from shoal.node.common.free_ports import free_ports
from tests.support.consortium import Consortium
from tests.support.flower import EXAMPLES, allow, difference, kill_at_exchange

SITES = 3
# Each app's run config, and the exchanges during which a site is killed. A set of messages takes
# two exchanges, so these are one in each round, both before and after training.
APPS = {
    "pytorch": ("", (2, 5, 10)),
    "sklearn": ("", (2, 3, 6)),
    "opacus": ("repeatable=true", (2, 7, 10)),
    "xgboost": ("", (2, 3, 6)),
}


def run_on_flower(run: Run, app: str, config: str, data: list[Path]) -> Path:
    """Return the file that the app has saved."""
    address, output = f"{HOST}:{(port := free_ports(1)[0])}", run.directory / f"{app}.npz"
    (run.directory / "config.toml").write_text(
        f'[superlink.here]\naddress = "{address}"\ninsecure = true\n'
    )
    link = (FLOWER / "flower-superlink", "--insecure", "--disable-runtime-dependency-installation")
    run.start("superlink", *link, "--host", HOST, "--port", port)
    run.wait(lambda: FLOWER_READY in (run.directory / "superlink.log").read_text())
    for site, (path, own) in enumerate(zip(data, free_ports(SITES), strict=True)):
        node = (FLOWER / "flower-supernode", "--insecure", "--superlink", address, "--port", own)
        run.start(f"supernode{site}", *node, "--node-config", f'data-path="{path}"')
    # A strategy would otherwise begin with the first two nodes.
    run.wait(lambda: (run.directory / "superlink.log").read_text().count("ActivateNode") >= SITES)
    options = ("--stream", "--run-config", f'output="{output}" {config}')
    run.start("flwr", FLOWER / "flwr", "run", EXAMPLES / app, "here", *options)
    run.wait(lambda: run.processes[-1].poll() == 0)
    run.stop()
    return output


def run_on_shoal(sites: Consortium, app: str, name: str, kills: tuple[int, ...]) -> Path:
    """Return the file that the app has saved at the last site."""
    is_readable = app == "xgboost"
    sites.jobs[:] = [
        shoal.Jobs(each, lambda note: None, allow_readable_updates=is_readable)
        for each in sites.directories
    ]
    job = sites.jobs[0].propose_flower(name, EXAMPLES / app, dataset=app, run_config=APPS[app][0])
    assert job["secure_aggregation"] != is_readable
    sites.accept(name, *range(1, SITES))
    for site, number in enumerate(kills):
        kill_at_exchange(sites, name, site, number)
    sites.jobs[-1].wait(name)
    return sites.jobs[-1].directory(name) / "output/final.npz"


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--apps", nargs="+", choices=APPS, default=[*APPS])
    for app in parser.parse_args().apps:
        config, kills = APPS[app]
        with new_run() as run:
            with Consortium.of_operators(run.directory, SITES) as sites:
                allow(sites, app, EXAMPLES / app, FLOWER.parent)
                found = {
                    "undisturbed": run_on_shoal(sites, app, "undisturbed", ()),
                    "killed": run_on_shoal(sites, app, "killed", kills),
                }
            expected = run_on_flower(run, app, config, sorted((run.directory / app).iterdir()))
            figures = {name: difference(each, expected) for name, each in found.items()}
        print(json.dumps({"benchmark": "flower_apps", "app": app} | figures), flush=True)


if __name__ == "__main__":
    exit_on_signals()
    main()
