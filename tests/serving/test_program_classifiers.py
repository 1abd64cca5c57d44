"""A classifier that a program trained is served like one of a built-in task."""

import pytest
import torch

import shoal
from shoal.node.common.errors import UserError
from shoal.node.verify.verify import Proof
from shoal.serving.answers import Origin
from shoal.serving.serve_task import open_predictor
from tests.client.models import CLASSIFIER, bert, saved, tokenizer
from tests.node.certified import certified_in
from tests.node.creation.test_user_models import with_lora
from tests.support.fakes import fake

pytestmark = pytest.mark.filterwarnings("ignore")


def predictor(directory, model, base=None, **arguments):
    (node,) = shoal.create_mesh(directory / "mesh", model, **arguments)
    proof = fake(Proof, directory=certified_in(node))
    return open_predictor(base, torch.device("cpu"), [proof], Origin(height=1, root="", mesh=""))


@pytest.mark.parametrize("has_adapters", [False, True])
def test_the_scores_are_those_of_the_programs_model(tmp_path, has_adapters):
    model = bert(id2label=CLASSIFIER)
    base = saved(tmp_path, model)
    if has_adapters:
        model = with_lora(type(model).from_pretrained(base), task_type="SEQ_CLS")
    served = predictor(tmp_path, model, base, processor=tokenizer())
    scores = model.eval()(**tokenizer()("the red tent", return_tensors="pt")).logits.softmax(-1)
    expected = dict(zip(CLASSIFIER.values(), scores[0].tolist(), strict=True))
    actual = {each["label"]: each["score"] for each in served.answer("the red tent")}
    assert actual == pytest.approx(expected, abs=1e-4)


def test_a_model_without_its_tokenizer_is_refused(tmp_path):
    with pytest.raises(UserError, match="has no tokenizer or processor"):
        predictor(tmp_path, bert(id2label=CLASSIFIER))


def test_a_model_without_its_local_head_is_refused(tmp_path):
    with pytest.raises(UserError, match="lacks the tensors that stay at each member"):
        predictor(tmp_path, bert(id2label=CLASSIFIER), processor=tokenizer(), local="classifier")
