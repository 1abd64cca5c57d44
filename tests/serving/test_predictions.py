"""Each field of a request for predictions is honored or refused by name."""

import openai
import pytest
from openai.types.audio import TranscriptionTextDeltaEvent, TranscriptionTextDoneEvent
from starlette.testclient import TestClient

from shoal.serving.answers import Origin
from shoal.serving.predictions import EMBEDDING, HEARING, SORTING, Predictor, make_app

VECTOR = [3 / 13, 4 / 13, 12 / 13]
LABELS = [{"label": "a", "score": 0.75}, {"label": "b", "score": 0.25}]
AUDIO = {"model": "whisper-1", "file": ("a.wav", b"RIFF")}


def client(task, answer, options=()):
    async def run(work):
        return work()

    origin = Origin(height=1, root="", mesh="")
    model = Predictor(task, task == HEARING, answer, len, origin, options)
    return TestClient(make_app(lambda: model, run, key="", hosts=(), requests_max=1))


def api(*model):
    return openai.OpenAI(base_url="http://testserver/v1", api_key="x", http_client=client(*model))


def transcriptions(options=("language", "prompt", "temperature")):
    """Return the API of a model whose transcript is the options that it received."""
    return api(HEARING, lambda _, **options: {"text": str(options)}, options).audio.transcriptions


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"user": "a", "dimensions": None}, VECTOR),
        ({"dimensions": 3}, VECTOR),
        ({"dimensions": 2}, [0.6, 0.8]),
        ({"dimensions": 1, "encoding_format": "float"}, [1]),
    ],
)
def test_shortened_embeddings_have_unit_length(fields, expected):
    embeddings = api(EMBEDDING, lambda _: VECTOR).embeddings
    data = embeddings.create(model="text-embedding-3-small", input=["a", "b"], **fields).data
    assert [each.embedding for each in data] == [pytest.approx(expected)] * 2


@pytest.mark.parametrize(
    "field",
    [
        {"dimensions": 4},
        {"dimensions": 0},
        {"dimensions": True},
        {"encoding_format": "int8"},
        {"input_type": "query"},
        {"input": [[1, 2]]},
    ],
)
def test_unsupported_fields_of_embeddings_are_named(field):
    with pytest.raises(openai.BadRequestError) as caught:
        api(EMBEDDING, lambda _: VECTOR).embeddings.create(model="x", input="a", extra_body=field)
    assert [caught.value.param] == [*field]


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        ({"temperature": 0, "prompt": "", "stream": False, "chunking_strategy": "auto"}, {}),
        ({"language": "pt-BR"}, {"language": "pt"}),
        ({"prompt": "Zürich", "temperature": 0.5}, {"prompt": "Zürich", "temperature": 0.5}),
    ],
)
def test_the_options_of_a_transcription_reach_the_model(fields, options):
    assert transcriptions().create(**AUDIO, **fields).text == str(options)
    assert transcriptions().create(**AUDIO, **fields, response_format="text") == str(options)


def test_a_transcription_can_be_streamed():
    delta, done = transcriptions().create(**AUDIO, language="de", stream=True)
    assert TranscriptionTextDeltaEvent.model_validate(delta.to_dict()).delta == done.text
    assert TranscriptionTextDoneEvent.model_validate(done.to_dict()).text == "{'language': 'de'}"


@pytest.mark.parametrize(
    "field",
    [
        {"response_format": "srt"},
        {"timestamp_granularities": ["word"]},
        {"include": ["logprobs"]},
        {"chunking_strategy": {"type": "server_vad"}},
        {"known_speaker_names": ["agent"]},
        {"temperature": 1.5},
        {"temperature": "nan"},
        {"prompt": "This model takes no prompt."},
    ],
)
def test_unsupported_fields_of_transcriptions_are_named(field):
    with pytest.raises(openai.BadRequestError) as caught:
        transcriptions(["temperature"]).create(**AUDIO, **field)
    assert [caught.value.param] == [*field]


@pytest.mark.parametrize(
    ("task", "answer", "fields", "expected"),
    [
        (SORTING, LABELS, {"parameters": {}, "options": {"wait_for_model": True}}, [LABELS]),
        (SORTING, LABELS, {"parameters": {"top_k": 1}}, [LABELS[:1]]),
        (
            SORTING,
            LABELS,
            {"parameters": {"top_k": None, "function_to_apply": "softmax"}},
            [LABELS],
        ),
        (EMBEDDING, [3, 4], {"normalize": True, "truncate": True}, [0.6, 0.8]),
        (EMBEDDING, [3, 4], {"dimensions": 1}, [1]),
    ],
)
def test_predict_follows_its_parameters(task, answer, fields, expected):
    response = client(task, lambda _: answer).post("/predict", json={"inputs": "a", **fields})
    assert response.json() == expected


@pytest.mark.parametrize(
    ("task", "field"),
    [
        (SORTING, {"function_to_apply": "sigmoid"}),
        (SORTING, {"function_to_apply": "none"}),
        (SORTING, {"candidate_labels": ["a"]}),
        (EMBEDDING, {"normalize": False}),
        (EMBEDDING, {"top_k": 1}),
        ("token-classification", {"aggregation_strategy": "none"}),
        ("text2text-generation", {"tgt_lang": "de"}),
    ],
)
def test_unsupported_parameters_of_predict_are_named(task, field):
    request = {"inputs": "a", "parameters": field}
    response = client(task, lambda _: LABELS[:1]).post("/predict", json=request)
    assert response.status_code == 400 and [response.json()["error"]["param"]] == [*field]


@pytest.mark.parametrize("fields", [{}, {"aggregation_strategy": "first"}])
def test_the_aggregation_strategy_reaches_the_model(fields):
    server = client("token-classification", lambda _, **given: [given], ["aggregation_strategy"])
    assert server.post("/predict", json={"inputs": "a", "parameters": fields}).json() == [fields]
