"""The same as a Flower app: each round is a process of its own, and a server takes the mean."""

from pathlib import Path

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from benchmarks.own_programs.work import LEARNING_RATE, MEMBERS, Work

client = ClientApp()
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    work = Work(Path(context.run_config["work"]), context.node_config["partition-id"])
    model = work.model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict(), strict=False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    end = message.content["config"]["server-round"] * work.local_steps
    for batch in work.batches(end - work.local_steps, end):
        loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    arrays = ArrayRecord(dict(model.named_parameters()))
    metrics = MetricRecord({"num-examples": work.local_steps})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    work = Work(Path(context.run_config["work"]), MEMBERS)
    model = work.model()
    arrays = ArrayRecord(dict(model.named_parameters()))
    result = FedAvg(fraction_evaluate=0.0).start(grid, arrays, work.steps // work.local_steps)
    model.load_state_dict(result.arrays.to_torch_state_dict(), strict=False)
    work.keep(model)
