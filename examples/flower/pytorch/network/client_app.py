"""A ClientApp whose optimiser keeps its momentum in `context.state`."""

import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from network.task import load_data, new_network
from torch.nn.functional import cross_entropy

app = ClientApp()


@app.train()
def train(message: Message, context: Context) -> Message:
    """Train for one epoch."""
    network, (x, y) = new_network(), load_data(context.node_config["data-path"])
    network.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimiser = torch.optim.SGD(network.parameters(), context.run_config["learning-rate"], 0.5)
    parameters = dict(network.named_parameters())
    if "momentum" in context.state:
        for name, each in context.state["momentum"].to_torch_state_dict().items():
            optimiser.state[parameters[name]]["momentum_buffer"] = each
    torch.manual_seed(message.content["config"]["server-round"])
    for batch in torch.randperm(len(y)).chunk(5):
        optimiser.zero_grad()
        (loss := cross_entropy(network(x[batch]), y[batch])).backward()
        optimiser.step()
    momentum = {name: optimiser.state[each]["momentum_buffer"] for name, each in parameters.items()}
    context.state["momentum"] = ArrayRecord(momentum)
    metrics = MetricRecord({"train-loss": loss.item(), "num-examples": len(y)})
    content = RecordDict({"arrays": ArrayRecord(network.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    """Report the accuracy."""
    network, (x, y) = new_network().eval(), load_data(context.node_config["data-path"])
    network.load_state_dict(message.content["arrays"].to_torch_state_dict())
    accuracy = (network(x).argmax(1) == y).float().mean().item()
    metrics = MetricRecord({"accuracy": accuracy, "num-examples": len(y)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)
