"""What members see of each other's status."""

import pytest

from shoal.node.daemon.disclosed_status import disclosed_status
from shoal.node.settings.disclosures import DISCLOSURES, Disclosed
from shoal.proto.inspect_pb2 import Checkpoint, Metric, Peer, StatusReply, Training
from shoal.training.privacy.settings import Privacy


@pytest.mark.parametrize(
    "private",
    [
        StatusReply(training=Training(residual_norm=1.2345)),
        StatusReply(training=Training(loss=2.5)),
        StatusReply(training=Training(shard_tokens=70_001)),
        StatusReply(checkpoints=[Checkpoint(held_out_loss=2.5), Checkpoint(held_out_loss=2.25)]),
    ],
)
def test_what_follows_from_private_text_is_not_said(private: StatusReply) -> None:
    public = StatusReply(node="ann", training=Training(round=3), checkpoints=[Checkpoint(height=1)])
    said = StatusReply()
    said.CopyFrom(public)
    said.MergeFrom(private)
    expected = StatusReply()
    expected.CopyFrom(public)
    expected.checkpoints.extend(Checkpoint() for _ in private.checkpoints)
    assert disclosed_status(said, Disclosed(Privacy())) == expected


def test_error_text_and_the_metrics_of_single_labels_stay_local_in_a_plain_mesh():
    metrics = [Metric(name="held_out_f1/cold", value=1), Metric(name="held_out_f1", value=0.5)]
    training = Training(state="failed: /data/patient-7.png", fallbacks=["/data"], metrics=metrics)
    reply = StatusReply(training=training, warnings=["/home"], peers=[Peer(last_error="proxy")])
    expected = StatusReply(training=Training(state="failed", metrics=metrics[1:]), peers=[Peer()])
    assert disclosed_status(reply, Disclosed(None)) == expected


def test_a_declared_field_exists_and_opens_no_message_that_could_grow():
    for path in (path for each in DISCLOSURES for path in each.paths if path.startswith("status.")):
        message = StatusReply.DESCRIPTOR
        for name in path.split(".")[1:]:
            message = message.fields_by_name[name].message_type
        assert message is None or message.name == "MeshParameters" or message.name.endswith("Entry")
