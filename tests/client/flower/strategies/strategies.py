"""An app whose ServerApp is one of many, chosen by the run config."""

import os
import time
from itertools import count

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


class Late(new.FedAvg):
    """In one round, a function of the strategy and the replies gives the model."""

    switch = 0

    def __init__(self, other):
        super().__init__()
        self.other, self.rng = other, np.random.default_rng()

    def configure_train(self, server_round, arrays, config, grid):
        self.sent = arrays.to_numpy_ndarrays()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        if server_round == self.switch:
            arrays = ArrayRecord(self.other(self, replies))
        return arrays, metrics

    def mean(self, replies):
        return super().aggregate_train(0, replies)[0].to_numpy_ndarrays()

    def median(self, replies):
        return new.FedMedian().aggregate_train(0, replies)[0].to_numpy_ndarrays()

    def small_updates(self, replies):
        def size(reply):
            return np.linalg.norm(reply.content["arrays"]["0"].numpy() - self.sent[0])

        kept = [each for each in replies if size(each) < 1]
        return self.mean(kept) if kept else self.sent

    def low_losses(self, replies):
        kept = [each for each in replies if each.content["metrics"]["train_loss"] < 50]
        return self.mean(kept or replies)

    def noisy(self, replies):
        return [each + self.rng.normal(0, 1e-4, each.shape) for each in self.mean(replies)]

    def broken(self, replies):
        raise ValueError("these replies make no sense")


class OldLate(old.FedAvg):
    """In one round, it takes the reply that the central evaluation likes best."""

    def aggregate_fit(self, server_round, results, failures):
        if server_round == Late.switch:
            results = [min(results, key=lambda it: self.evaluate(0, it[1].parameters)[0])]
        return super().aggregate_fit(server_round, results, failures)


class Central:
    """An `evaluate_fn` of either API that a trial must call only twice in a run."""

    def __init__(self, calls_max=2):
        self.calls, self.calls_max = 0, calls_max

    def __call__(self, number, arrays, config=None):
        self.calls += 1
        assert self.calls <= self.calls_max, "this takes too long"
        if config is None:
            return MetricRecord({"loss": 0.5})
        return float(arrays[0].sum()), {"accuracy": 0.5}


def own_loop(grid, arrays, rounds, goes_on):
    """Run FedAvg while a function of the last two models and the evaluations says so."""
    strategy, history = new.FedAvg(), []
    for number in rounds:
        before, config = arrays, ConfigRecord()
        replies = grid.send_and_receive(strategy.configure_train(number, arrays, config, grid))
        arrays, _ = strategy.aggregate_train(number, replies)
        replies = grid.send_and_receive(strategy.configure_evaluate(number, arrays, config, grid))
        history.append(strategy.aggregate_evaluate(number, replies))
        if not goes_on(np.linalg.norm(arrays["0"].numpy() - before["0"].numpy()), history):
            break


LOOPS = {
    "until converged": lambda change, history: change > 1e-3,
    "until good": lambda change, history: history[-1]["auc"] < 0.95,
    "while better": lambda change, it: len(it) < 2 or it[-1]["loss"] < it[-2]["loss"] - 1e-3,
    "while worse": lambda change, it: len(it) < 2 or it[-1]["loss"] > it[-2]["loss"],
    "endless": lambda change, history: True,
}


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
    "late median": lambda: Late(Late.median),
    "late median, should_stop": lambda: Late(Late.median),
    "late filter of updates": lambda: Late(Late.small_updates),
    "late filter of losses": lambda: Late(Late.low_losses),
    "late noise": lambda: Late(Late.noisy),
    "late failure": lambda: Late(Late.broken),
    "old late best": lambda: OldLate(evaluate_fn=Central(6)),
    "old central": lambda: old.FedAvg(evaluate_fn=Central()),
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
    case, rounds, Late.switch = (context.run_config[it] for it in ("case", "rounds", "switch"))
    strategy = CASES.get(case, getattr(new, case, new.FedAvg))()
    if case == "old SecAgg+":
        legacy = LegacyContext(context, ServerConfig(rounds), strategy)
        DefaultWorkflow(SecAggPlusWorkflow(3, 2))(grid, legacy)
    elif case.startswith("old"):
        start_grid(grid=grid, config=ServerConfig(rounds), strategy=strategy)
    else:
        rng = np.random.default_rng(int.from_bytes(os.urandom(4)) if case == "entropy" else None)
        arrays = ArrayRecord([rng.normal(size=50).astype(np.float32), np.zeros(3)])
        if case in LOOPS:
            numbers = count(1) if case == "endless" else range(1, rounds + 1)
            own_loop(grid, arrays, numbers, LOOPS[case])
            return
        saved = {}
        options = {
            "central": {"evaluate_fn": Central()},
            "central saves": {"evaluate_fn": lambda at, _: saved.setdefault(at, MetricRecord())},
            "late median, should_stop": {"should_stop": lambda number, result: True},
        }.get(case, {})
        config = ConfigRecord({"now": time.time()})
        strategy.start(grid, arrays, rounds, train_config=config, **options)
        assert case != "central saves" or rounds in saved
