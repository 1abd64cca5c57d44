"""What the inspection port and the metrics show to a caller without the node's token. Pure.

Numbers pass. Any text or nested message is removed unless it is listed here, so that a new field
cannot show a cell, a path or an error by accident.
"""

from collections.abc import Mapping

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from shoal.proto.inspect_pb2 import Metric, Training

# Ids, addresses, names of nodes, and words that the code chooses, by message.
PUBLIC = {
    "StatusReply": "node node_id mesh_id version address role training gossip consensus "
    "checkpoints peers event_loop rejected sent_bytes received_bytes mesh_parameters "
    "decided_parameters evicted reached_through privacy run retention validation harms restore "
    "best_validation",
    "Training": "state device metrics trend unit waiting_for continued_without strategy",
    "Metric": "name",
    "Validation": "metrics by_member stage secure_sum without",
    "MemberMetrics": "node_id name metrics",
    "Consensus": "epoch_digest",
    "Checkpoint": "root record signers",
    "Peer": "node_id address state liveness why accusers through join_address name",
    "Evicted": "node_id why",
    "Harm": "node_id name",
    "ExplainReply": "due_why proposer members",
    "Waited": "node_id liveness",
}
_NOT_NUMBERS = (
    FieldDescriptor.TYPE_STRING,
    FieldDescriptor.TYPE_BYTES,
    FieldDescriptor.TYPE_MESSAGE,
)


def public[M: Message](reply: M, listed: Mapping[str, str] = PUBLIC) -> M:
    """Remove from a reply everything that is only for the node's owner, and return it."""
    allowed = listed.get(reply.DESCRIPTOR.name, "").split()
    for field, value in reply.ListFields():
        if field.type in _NOT_NUMBERS and field.name not in allowed:
            reply.ClearField(field.name)
        elif isinstance(value, Message):
            public(value, listed)
        elif field.message_type and not field.message_type.GetOptions().map_entry:
            for index in reversed(range(len(value))):
                # A metric such as f1/LABEL is named after a value in the data.
                if isinstance(each := public(value[index], listed), Metric) and "/" in each.name:
                    del value[index]
    if isinstance(reply, Training):
        # What follows a colon is an error message or advice.
        reply.state = reply.state.partition(":")[0]
    return reply
