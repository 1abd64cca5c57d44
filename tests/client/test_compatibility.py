"""A program whose tensors fit the mesh's but mean something else is refused."""

import shutil

import pytest
import torch
import transformers

import shoal
from shoal.client.compatibility import check_compatible
from tests.client.fake_node import fake_node
from tests.client.models import CLASSIFIER, WORDS, bert, llama, saved, tokenizer

peft = pytest.importorskip("peft", reason="the extra `lora` is not installed")
pytestmark = pytest.mark.filterwarnings("ignore")
SORTED = dict(enumerate(sorted(CLASSIFIER.values())))
SWAPPED = (*WORDS[:6], "green", "red", *WORDS[8:])


@pytest.fixture(scope="module")
def classifier_node(tmp_path_factory):
    model = bert(id2label=CLASSIFIER)
    return shoal.create_mesh(tmp_path_factory.mktemp("mesh"), model, processor=tokenizer())[0]


@pytest.mark.parametrize(
    ("config", "why"),
    [
        ({"id2label": SORTED}, "label 0 is 'blue' in the model but 'red' in the mesh"),
        ({"id2label": {**CLASSIFIER, 2: "grey"}}, "label 2 is 'grey'"),
        ({"num_labels": 3, "label2id": {"red": 0, "blue": 1, "green": 2}}, "label 1 is 'blue'"),
        ({"id2label": CLASSIFIER, "num_attention_heads": 4}, "num_attention_heads is 4 in the"),
        ({"id2label": CLASSIFIER, "hidden_act": "relu"}, "hidden_act is 'relu'"),
    ],
)
def test_other_labels_and_settings_are_refused(classifier_node, config, why):
    model = bert(**config)
    model.config.label2id = config.get("label2id")
    with pytest.raises(ValueError, match=why):
        shoal.join_training(classifier_node, torch.nn.DataParallel(model))


def test_harmless_differences_are_accepted(classifier_node, caplog):
    labels = {index: name.title() for index, name in CLASSIFIER.items()}
    model = bert(id2label=labels, hidden_dropout_prob=0.3, use_cache=False)
    check_compatible(classifier_node, model, tokenizer(padding_side="left", model_max_length=8))
    assert not caplog.text
    check_compatible(classifier_node, bert(num_labels=3), None)
    assert "their order cannot be checked" in caplog.text


def test_a_model_inside_a_custom_module_is_compared(tmp_path):
    def build(labels, alpha=8):
        adapted = peft.get_peft_model(bert(id2label=labels), peft.LoraConfig(lora_alpha=alpha))
        return torch.nn.ModuleDict({"classifier": adapted})

    (node,) = shoal.create_mesh(tmp_path, build(CLASSIFIER))
    check_compatible(node, build(CLASSIFIER), None)
    with pytest.raises(ValueError, match="label 0 is 'blue'"):
        shoal.join_training(node, build(SORTED))
    with pytest.raises(ValueError, match=r"LoRA scale .* is 2 in the model but 1 in the mesh"):
        shoal.join_training(node, build(CLASSIFIER, 16))


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"words": SWAPPED}, "token 6 is 'green', but 'red' in the mesh"),
        ({"words": (*WORDS, "rake")}, "token 10 is 'rake', but None in the mesh"),
        ({"do_lower_case": False}, "splits a text into"),
    ],
)
def test_another_tokenizer_is_refused(classifier_node, settings, why):
    with pytest.raises(ValueError, match=why):
        shoal.join_training(
            classifier_node, bert(id2label=CLASSIFIER), processor=tokenizer(**settings)
        )


@pytest.mark.parametrize("argument", ["processing_class", "data_collator"])
def test_the_tokenizer_of_a_trainer_is_compared(classifier_node, tmp_path, argument):
    other = tokenizer(SWAPPED)
    values = {
        "processing_class": other,
        "data_collator": transformers.DataCollatorWithPadding(other),
    }
    trainer = transformers.Trainer(
        bert(id2label=CLASSIFIER),
        transformers.TrainingArguments(str(tmp_path), disable_tqdm=True),
        train_dataset=[{"input_ids": [2, 3], "labels": 0}],
        callbacks=[shoal.MeshCallback(classifier_node)],
        **{argument: values[argument]},
    )
    with pytest.raises(ValueError, match="the tokenizer differs"):
        trainer.train()


def test_the_tokenizer_saved_with_a_model_is_reported(classifier_node, tmp_path, caplog):
    base = saved(tmp_path, bert(id2label=CLASSIFIER), words=SWAPPED)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(base)
    check_compatible(classifier_node, model, None)
    assert f"the tokenizer in {base} differs from the mesh's: token 6" in caplog.text


def adapted(base, dtype=torch.float32, **settings):
    model = transformers.AutoModelForCausalLM.from_pretrained(base, dtype=dtype)
    return peft.get_peft_model(model, peft.LoraConfig(**{"r": 4, "lora_alpha": 8} | settings))


@pytest.fixture
def base(tmp_path):
    return saved(tmp_path, llama())


@pytest.fixture
def lora_node(tmp_path, base):
    return shoal.create_mesh(tmp_path / "mesh", adapted(base))[0]


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"lora_alpha": 32}, "is 8 in the model but 2 in the mesh; use r=4 and lora_alpha=8"),
        ({"use_rslora": True}, "is 4 in the model but 2 in the mesh"),
        ({"alpha_pattern": {"v_proj": 4}}, "v_proj is 1 in the model"),
        ({"target_modules": ["q_proj"]}, r"only the mesh has a LoRA adapter on .*v_proj"),
        ({"target_modules": "all-linear"}, r"only the model has .* target_modules=\['q_proj'"),
    ],
)
def test_other_adapters_are_refused(lora_node, base, settings, why):
    with pytest.raises(ValueError, match=why):
        shoal.join_training(lora_node, adapted(base, **settings))


def test_another_base_model_is_refused(tmp_path, lora_node, base):
    other = saved(tmp_path, llama(seed=1), "other")
    changed = adapted(base)
    changed.get_base_model().model.norm.weight.data[0] += 0.1
    for model in (adapted(other), changed):
        with pytest.raises(ValueError, match="differs from the mesh's base model"):
            shoal.join_training(lora_node, model)
    shutil.rmtree(base)
    with pytest.raises(ValueError, match="are not those of the mesh's base model"):
        shoal.join_training(lora_node, adapted(other))


def test_the_base_model_may_have_another_precision_or_other_files(
    tmp_path, lora_node, base, caplog
):
    check_compatible(lora_node, adapted(base, torch.bfloat16), None)
    check_compatible(lora_node, adapted(saved(tmp_path, llama().half(), "copy")), None)
    assert "mesh" not in caplog.text


def test_tying_separate_tensors_is_refused(tmp_path):
    with (
        fake_node(tmp_path, llama(tie_word_embeddings=False).state_dict()),
        pytest.raises(ValueError, match=r"ties lm_head\.weight to model\.embed_tokens\.weight"),
    ):
        shoal.join_training(tmp_path, llama())
