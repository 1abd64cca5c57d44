"""The same as a Flower app, for a SuperLink and its SuperNodes."""

from pathlib import Path

from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from benchmarks.rounds.work import Work, initial_weights

client = ClientApp()
server = ServerApp()


@client.train()  # type: ignore[untyped-decorator]
def train(message: Message, context: Context) -> Message:
    work = Work(Path(context.run_config["work"]), context.node_config["partition-id"])
    weights = {name: each.numpy() for name, each in message.content["arrays"].items()}
    metrics = MetricRecord({"num-examples": work.train(weights)})
    arrays = ArrayRecord({name: Array(each) for name, each in weights.items()})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@server.main()  # type: ignore[untyped-decorator]
def main(grid: Grid, context: Context) -> None:
    work = Work(Path(context.run_config["work"]), 0)
    weights = initial_weights(work.parameters)
    arrays = ArrayRecord({name: Array(each) for name, each in weights.items()})
    everyone = {"min_train_nodes": work.members, "min_available_nodes": work.members}
    FedAvg(fraction_evaluate=0.0, **everyone).start(grid, arrays, work.rounds)
