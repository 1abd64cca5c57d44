"""Makes the sender of a sliced round lie. Each lie changes the sum unless it is found."""

from dataclasses import replace

import numpy as np

from shoal.aggregation.sliced import check as reasons
from shoal.aggregation.sliced.messages import Evidence, Lost, Repair, SliceSum, Statement

# What each lie is blamed as; None if nothing can be proved, because the liar stays silent.
LIES = {
    "slice": reasons.WRONG_SLICE,
    "slice and repair": reasons.OTHER_UPDATE,
    "slice and silence": None,
    "mask": reasons.FALSE_STATEMENT,
    "mask and evidence": reasons.WRONG_MASK,
    "mask and silence": None,
    "weight": reasons.FALSE_STATEMENT,
    "weight and evidence": reasons.WRONG_MASK,
    "statement": reasons.FALSE_STATEMENT,
    "size": reasons.TOO_LARGE,
    "noise and silence": None,
}

# This changes no sum, but nobody can add up its slices.
WITHHOLDS = "withholds"


def _changed(words, chance, bits):
    """Return words with an error, which may be the hardest to find: two flipped top bits."""
    words, top = words.copy(), words.dtype.type(1 << bits - 1)
    places = chance.sample(range(len(words)), chance.choice((1, 2, 2, 20)))
    words[places] += chance.choice((top, words.dtype.type(1), top - words.dtype.type(1)))
    return words


def _noise(words, chance):
    return np.frombuffer(chance.randbytes(words.nbytes), words.dtype)


def make_liar(sender, lie_now, chance):
    """lie_now() names the lie for the next update, or is "" for an honest one."""
    encode, answer, tally = sender._encode, sender._answer, sender._tally
    # The lie of the last update, and by how much its masked words and weight are wrong.
    told = {"lie": "", "words": None, "weight": 0}

    def lying_encode(values, weight):
        frame, round, own = encode(values, weight), tally.collecting, sender._own
        if own is None:
            return frame
        told.update(lie=(lie := lie_now()), words=np.zeros(round.size, round.word_type), weight=0)
        if lie.startswith("mask"):
            told["words"] = _changed(told["words"], chance, round.scale.bits)
        elif lie.startswith(("size", "noise")):
            told["words"] = _noise(told["words"], chance)
        elif lie.startswith("weight"):
            told["weight"] = chance.choice((1 << 50, (1 << 64) - (1 << 30)))
        else:
            tally.offered = {} if lie == WITHHOLDS else tally.offered
            return frame
        masked = round.written(round.words(own.masked) + told["words"])
        weight = (own.head.weight + told["weight"]) % (1 << 64)
        head = replace(own.head, weight=weight, hashes=round.hashes(masked))
        words = own.words()
        if lie == "size":
            words = round.integers(words.view(round.word_type) + told["words"])
        sender._own = own._replace(head=head, masked=masked, words=lambda: words)
        tally.offered = {
            it: masked[part] for it, part in zip(head.hashes, round.slices, strict=True)
        }
        return head.to_bytes()

    def lying_answer(kind):
        message, lie = answer(kind), told["lie"]
        round = tally.collecting or tally.check.round

        def changed(data):
            return round.written(_changed(round.words(data), chance, round.scale.bits)).tobytes()

        match message:
            case SliceSum() if lie.startswith("slice"):
                return replace(message, words=changed(message.words))
            case Statement() if lie == "statement":
                cells = round.cells(message.cells).copy()
                cells[chance.randrange(len(cells))] += cells.dtype.type(1)
                return replace(message, cells=cells.tobytes())
            case Statement() if lie == "noise and silence":
                return Lost()
            case Repair() if lie == "slice and repair":
                return replace(message, words=changed(message.words))
            case Repair() | Evidence() if lie.endswith("silence"):
                return Lost()
            case Evidence() if lie.endswith("evidence"):
                return _framing(message, sender, told, chance)
        return message

    sender._encode, sender._answer = lying_encode, lying_answer


def _framing(evidence, sender, told, chance):
    """Put the error down to the mask of a pair, so that the liar's own numbers add up."""
    check, me = sender._tally.check, sender._me
    error = check._cell(evidence.cell, told["weight"], told["words"], [])
    group, values = check._group_of[me].group, [*evidence.values]
    place = group.index(chance.choice([it for it in group if it in check.senders - {me}]))
    values[place] = (values[place] + error) % (1 << 64)
    return replace(evidence, values=values)
