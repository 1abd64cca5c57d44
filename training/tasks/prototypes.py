"""Prototypes of the labels that a continuation inherits, made without any site's data.

A label's name is public, and the initial model usually maps it close to that label's examples.
"""

from pathlib import Path

from shoal.training.data.examples import Example
from shoal.training.optim.new_rows import Prototypes
from shoal.training.tasks.classification import TextClassifier
from shoal.training.tasks.fixed_head import as_words
from shoal.training.tasks.model import BuiltinModel
from shoal.training.tasks.own_output import has_linear_output, sample_of

# Each step takes time in proportion to the square of the number of labels.
LABELS_MAX = 1024


def prototypes_of(model: BuiltinModel, new_outputs: int) -> Prototypes | None:
    """Return the features of the earlier labels' names, if the model is a text classifier."""
    earlier = model.task.labels[:-new_outputs]
    if not (model.teacher and isinstance(model.task, TextClassifier)) or len(earlier) > LABELS_MAX:
        return None
    names = [Example(as_words(each), each, Path(), 0) for each in earlier]
    if not has_linear_output(model, names[0]):
        return None
    with model.teacher.teaching():
        features, logits, labels = sample_of(model, names)
    logits = logits[:, :-new_outputs]
    # A name that the model does not recognise, such as a number, says nothing about its label.
    is_known = logits.argmax(1) == labels
    return Prototypes(features[is_known].to(model.device), logits[is_known].to(model.device))
