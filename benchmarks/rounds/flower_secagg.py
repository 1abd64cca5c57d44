"""Flower's own SecAgg+ workflow and client mod, on the connections of its fastest server.

Flower offers SecAgg+ only with a SuperLink, which polls and starts a process for each of a round's
four messages. To measure the protocol instead of that, each message travels in a `fit` call.
"""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.client import Client
from flwr.client.mod import secaggplus_mod
from flwr.common import Code, FitIns, FitRes, Parameters, Status, serde
from flwr.common import ndarrays_to_parameters as from_arrays
from flwr.common import parameters_to_ndarrays as to_arrays
from flwr.compat.common import recorddict_compat as compat
from flwr.proto.message_pb2 import Message as Encoded
from flwr.server import LegacyContext, Server
from flwr.server.workflow import SecAggPlusWorkflow
from flwr.server.workflow.constant import MAIN_CONFIGS_RECORD, MAIN_PARAMS_RECORD, Key
from flwr.supercore.task_identity import TaskIdentity

from benchmarks.rounds.work import Work


def _pack(message: Message) -> Parameters:
    return Parameters([serde.message_to_proto(message).SerializeToString()], "message")


def _unpack(parameters: Parameters) -> Message:
    return serde.message_from_proto(Encoded.FromString(parameters.tensors[0]))


def _context() -> Context:
    # Messages cannot be created without these, which a SuperLink would assign.
    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1
    return Context(run_id=1, node_id=1, node_config={}, state=RecordDict(), run_config={})


class MaskingClient(Client):  # type: ignore[misc]
    """A client behind `secaggplus_mod`."""

    def __init__(self, client: Client) -> None:
        self._client, self._context = client, _context()

    def fit(self, ins: FitIns) -> FitRes:
        reply = secaggplus_mod(_unpack(ins.parameters), self._context, self._train)
        return FitRes(Status(Code.OK, ""), _pack(reply), 0, {})

    def _train(self, message: Message, _: Context) -> Message:
        result = self._client.fit(compat.recorddict_to_fitins(message.content, False))
        return Message(compat.fitres_to_recorddict(result, False), reply_to=message)


class MaskingServer(Server):  # type: ignore[misc]
    """A server whose round is `SecAggPlusWorkflow`, for which it is also the grid."""

    def __init__(self, work: Work, **parts: Any) -> None:
        super().__init__(**parts)
        self._members = work.members
        # Every pair has a mask, and the sums use all of their 32 bits.
        self._workflow = SecAggPlusWorkflow(
            num_shares=1.0,
            reconstruction_threshold=2 / 3,
            max_weight=work.settings["most_examples"],
            quantization_range=2 ** (32 - work.members.bit_length()),
        )

    def fit_round(self, server_round: int, timeout: float | None) -> tuple[Any, ...]:
        self.client_manager().wait_for(self._members)
        self._clients = dict(enumerate(self.client_manager().all().values(), start=2))
        for node_id, client in self._clients.items():
            client.node_id = node_id
        context = LegacyContext(_context(), None, self.strategy, self.client_manager())
        context.state[MAIN_CONFIGS_RECORD] = ConfigRecord({Key.CURRENT_ROUND: server_round})
        context.state[MAIN_PARAMS_RECORD] = compat.parameters_to_arrayrecord(self.parameters, True)
        self._workflow(self, context)
        mean = to_arrays(compat.arrayrecord_to_parameters(context.state[MAIN_PARAMS_RECORD], False))
        # The workflow returns float64, which would double the next download.
        return from_arrays([each.astype(np.float32) for each in mean]), {}, ([], [])

    def send_and_receive(self, messages: list[Message], timeout: float | None) -> list[Message]:
        """Return the clients' replies."""

        def ask(message: Message) -> Message:
            client = self._clients[message.metadata.dst_node_id]
            return _unpack(client.fit(FitIns(_pack(message), {}), timeout, None).parameters)

        with ThreadPoolExecutor(self.max_workers) as pool:
            return [*pool.map(ask, messages)]
