"""Print the trials of some cases as JSON: python try_cases.py APP CASES JOBS.

CASES has run configs by their names, and JOBS the facts of jobs that a site runs by itself.
"""

import json
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

from flwr.serverapp.strategy import strategy_utils

from shoal.client.array_files import read_arrays
from shoal.client.exchanges import FINAL, FOLDER
from shoal.client.flower import site_run, trial
from shoal.client.flower.app import App
from shoal.client.flower.errors import Unsupported

SITES = ["a", "b", "c", "d"]


class Alone:
    """The exchanges of sites that all do the same."""

    def __init__(self, directory):
        (directory / FOLDER).mkdir()

    def has_begun(self, key):
        return False

    def gather(self, key, data):
        return dict.fromkeys(SITES, data)

    def sum(self, key, values):
        return {name: each * len(SITES) for name, each in values.items()}


def tried(config):
    app = App(sys.argv[1], config, "", "data")
    return trial.try_app(app, sites=4, place=0, seed=0, wants_mean=True, is_private=False)


def run(facts):
    app, node = App(sys.argv[1], {}, "", "data"), SimpleNamespace(tell=dict)
    fixed = {"sites": SITES, "seed": 0, "place": 0, "proposer": 0, "is_private": False}
    with tempfile.TemporaryDirectory() as place:
        site_run.run_site(app, node, directory=place, **fixed, **facts)
        return read_arrays(Path(place) / FINAL)[0]


strategy_utils.sleep = lambda seconds: None
trial.ROUNDS_MAX, site_run.Exchanges = 3, Alone
found = {}
for do, cases in ((tried, sys.argv[2]), (run, sys.argv[3])):
    for name, each in json.loads(cases).items():
        try:
            found[name] = do(each)
        except Unsupported as error:
            found[name] = str(error)
print(json.dumps(found))
