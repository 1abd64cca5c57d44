"""An app in a job with differential privacy, where only what Opacus's noise covers may leave."""

from __future__ import annotations

import math
from typing import Any

from flwr.app import RecordDict

from shoal.client.flower.records import BLANKS, USUAL_WEIGHTS


def covered(reply: RecordDict) -> RecordDict:
    """Remove all but the arrays from a reply to `train`. Every site then has the weight 1."""
    for name, record in (*reply.metric_records.items(), *reply.config_records.items()):
        for key, value in [*record.items()]:
            if not (name.endswith(".status") and key == "code"):
                record[key] = 1 if key in USUAL_WEIGHTS else _blank(value)
    return reply


def _blank(value: Any) -> Any:
    return BLANKS.get(type(value).__name__, math.nan)
