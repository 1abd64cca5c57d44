"""Error rates, BLEU and chrF in many scripts."""

import unicodedata

import pytest
import sacrebleu

from shoal.training.tasks.text_metrics import error_rates, translation_scores


@pytest.mark.parametrize(
    ("prediction", "reference", "wer", "cer"),
    [
        ("the cat sat", "The cat, sad.", 1 / 3, 1 / 11),
        ("कुल पानी", "कल पानी", 1 / 2, 1 / 7),
        ("படம்", "பாடம்", 1, 1 / 5),
        ("আমি ভাল", "আমি ভুল", 1 / 2, 1 / 7),
        ("عِلم", "عَلم", 1, 1 / 4),
        ("ọ\u0300kọ", "ọ\u0301kọ", 1, 1 / 4),
        ("Masse", "Maße", 1, 2 / 4),
        ("我喜欢狗", "我喜欢猫。", 1 / 4, 1 / 4),
        ("コーヒーをのむ", "コーヒーをかう", 2 / 7, 2 / 7),
        ("ไม่ดี", "ไม้ดี", 1 / 3, 1 / 5),
        ("我用 java 写", "我用python写", 1 / 4, 6 / 9),
        ("나는 간다", "나는 온다", 1 / 2, 1 / 5),
        ("", "two words", 1, 1),
    ],
)
def test_error_rates_count_the_errors_in_every_script(prediction, reference, wer, cer):
    assert error_rates([prediction], [reference]) == pytest.approx({"wer": wer, "cer": cer})


@pytest.mark.parametrize(
    ("prediction", "reference", "language"),
    [
        (unicodedata.normalize("NFD", "Tiếng Việt 한국"), "tiếng việt 한국", None),
        ("\u095bरा", "ज\u093cरा।", None),
        ("क्\u200dष", "क्ष", None),
        ("\u200fكت\u0640ب", "كتب", None),
        ("你好 世界", "你好\uff0c世界\uff01", None),
        ("ｶﾞｽ", "ガス", None),
        ("ខ្ញុំ\u200bទៅ", "ខ្ញុំ ទៅ", None),
        ("İzmir", "izmir", None),
        ("Irmak", "\u0131rmak", "tr"),
        ("it\u00b4s on", "[music] It's on (laughs)", None),
    ],
)
def test_equivalent_spellings_are_no_errors(prediction, reference, language):
    assert error_rates([prediction], [reference], language) == {"wer": 0, "cer": 0}


def test_error_rates_weight_each_transcript_by_its_length():
    rates = error_rates(["a b c", "x", "y"], ["a b c", "d", "[noise]"])
    assert rates["wer"] == 2 / 4


@pytest.mark.parametrize(
    "text", ["今天天气很好。", "วันนี้อากาศดี", "Hôm nay trời rất đẹp", "がっこうへいく", "Guten Tag"]
)
def test_a_correct_translation_scores_100_in_either_normal_form(text):
    scores = translation_scores([unicodedata.normalize("NFD", text)], [text])
    assert scores == pytest.approx({"chrf": 100, "bleu": 100})


@pytest.mark.parametrize(
    ("prediction", "reference", "tokenizer"),
    [
        ("The cat sat on a mat, I think.", "The cat sat on the mat, I think.", "13a"),
        ("वह आज घर नहीं जाता है", "वह आज घर नहीं जाती है", "13a"),
        ("我今天想去北京看朋友。", "我明天想去北京看朋友。", "zh"),
        ("わたしはきょう東京へ行く", "わたしはあした東京へ行く", "char"),
    ],
)
def test_scores_equal_those_of_sacrebleu_with_a_suitable_tokenizer(
    prediction, reference, tokenizer
):
    texts = [prediction], [[reference]]
    assert translation_scores([prediction], [reference]) == {
        "chrf": sacrebleu.corpus_chrf(*texts).score,
        "bleu": sacrebleu.corpus_bleu(*texts, tokenize=tokenizer).score,
    }
