"""Print the trials of some cases as JSON: python try_cases.py APP CASE..."""

import json
import sys

from flwr.serverapp.strategy import strategy_utils

from shoal.client.flower.app import App
from shoal.client.flower.errors import Unsupported
from shoal.client.flower.trial import try_app

strategy_utils.sleep = lambda seconds: None
found = {}
for case in sys.argv[2:]:
    app = App(sys.argv[1], {"case": case}, "", "data")
    try:
        found[case] = try_app(app, sites=4, place=0, seed=0, wants_mean=True, is_private=False)
    except Unsupported as error:
        found[case] = str(error)
print(json.dumps(found))
