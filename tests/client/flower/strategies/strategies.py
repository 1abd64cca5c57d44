"""An app whose ServerApp is one of many, chosen by the run config."""

import os
import time

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.server import LegacyContext, ServerConfig
from flwr.server import strategy as old
from flwr.server.compat import start_grid
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp
from flwr.serverapp import strategy as new

modern, server = ClientApp(), ServerApp()


def trained(arrays, context):
    rng = np.random.default_rng(context.node_id)
    return [each + rng.normal(0, 0.1, each.shape).astype(each.dtype) for each in arrays]


@modern.train()
def train(message, context):
    arrays = ArrayRecord(trained(message.content["arrays"].to_numpy_ndarrays(), context))
    size = 10 * (context.node_id % 10 + 1)
    metrics = MetricRecord({"train_loss": 0.3, "num-examples": size, "tokens": 70})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@modern.evaluate()
def evaluate(message, context):
    auc = np.nan if context.node_config.get("partition-id") == 2 else 0.8
    metrics = MetricRecord({"loss": 0.25, "auc": auc, "num-examples": 5, "tokens": 9})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


class Legacy(NumPyClient):
    def __init__(self, context):
        self.own = context

    def get_parameters(self, config):
        return [np.ones(50, np.float32)]

    def fit(self, parameters, config):
        return trained(parameters, self.own), 10, {"site": "a name"}

    def evaluate(self, parameters, config):
        return 0.25, 5, {"accuracy": 0.75}


def client(message, context):
    if not context.run_config["case"].startswith("old"):
        return modern(message, context)
    return ClientApp(lambda context: Legacy(context).to_client(), [secaggplus_mod])(
        message, context
    )


class OwnMean(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays = [each.content["arrays"].to_numpy_ndarrays() for each in replies]
        return ArrayRecord([np.mean(each, axis=0) for each in zip(*arrays, strict=True)]), None

    def aggregate_evaluate(self, server_round, replies):
        return None


class LateMedian(new.FedMedian):
    def aggregate_train(self, server_round, replies):
        kind = new.FedMedian if server_round > 2 else new.FedAvg
        return kind.aggregate_train(self, server_round, replies)


class Filtering(new.FedAvg):
    def __init__(self, passes):
        super().__init__()
        self.passes = passes

    def aggregate_train(self, server_round, replies):
        kept = [each for each in replies if self.passes(each.content["metrics"])]
        return super().aggregate_train(server_round, kept or replies)


def pooled(results):
    total = sum(count for count, _ in results)
    return {"accuracy": sum(count * each["accuracy"] for count, each in results) / total}


def worst(results):
    return {"accuracy": min(each["accuracy"] for _, each in results)}


CASES = {
    "tokens": lambda: new.FedAvg(weighted_by_key="tokens"),
    "own mean": OwnMean,
    "late median": LateMedian,
    "low losses": lambda: Filtering(lambda it: float(it["train_loss"]) < 0.05),
    "large sites": lambda: Filtering(lambda it: it["num-examples"] >= 5000),
    "old pooled": lambda: old.FedAvg(evaluate_metrics_aggregation_fn=pooled),
    "sampling": lambda: new.FedAvg(fraction_train=0.5),
    "many nodes": lambda: new.FedAvg(min_available_nodes=9),
    "QFedAvg": lambda: new.QFedAvg(0.1),
    "noise": lambda: new.DifferentialPrivacyServerSideFixedClipping(new.FedAvg(), 1.0, 1.0, 4),
    "old FedAvg": old.FedAvg,
    "old median": old.FedMedian,
    "old worst": lambda: old.FedAvg(evaluate_metrics_aggregation_fn=worst),
    "old many nodes": lambda: old.FedAvg(min_available_clients=9),
    "old SecAgg+": old.FedAvg,
}


@server.main()
def main(grid, context):
    case = context.run_config["case"]
    strategy = CASES.get(case, getattr(new, case, new.FedAvg))()
    if case == "old SecAgg+":
        legacy = LegacyContext(context, ServerConfig(3), strategy)
        DefaultWorkflow(SecAggPlusWorkflow(3, 2))(grid, legacy)
    elif case.startswith("old"):
        start_grid(grid=grid, config=ServerConfig(3), strategy=strategy)
    else:
        rng = np.random.default_rng(int.from_bytes(os.urandom(4)) if case == "entropy" else None)
        arrays = ArrayRecord([rng.normal(size=50).astype(np.float32), np.zeros(3)])
        strategy.start(grid, arrays, 3, train_config=ConfigRecord({"now": time.time()}))
