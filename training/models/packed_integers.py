"""Read weights in the formats of GPTQ and AWQ, whose own library must be compiled to install.

Both pack the codes of a transposed weight into 32-bit words. Each group of its inputs has a scale
and a zero for each output:

    weight[output, input] = (code[input, output] - zero[group, output]) * scale[group, output]
"""

from collections.abc import Mapping
from typing import Any, NamedTuple, Self

import torch

from shoal.training.errors import TrainingError

WORD_BITS = 32
# The names of a layer's tensors. The last is optional, and has each input's group.
CODES, *_ = PARTS = "qweight", "qzeros", "scales", "g_idx"
# For each of eight neighbouring codes, its place in a word of AWQ.
_AWQ_PLACES = (0, 4, 1, 5, 2, 6, 3, 7)


class Packing(NamedTuple):
    """The variant of a format. `zero_offset` is how much smaller its zeros are stored."""

    bits: int
    is_awq: bool
    zero_offset: int

    @classmethod
    def of(cls, published: Mapping[str, Any]) -> Self | None:
        """Return None for another method; raises TrainingError for a variant that is not read."""
        method, bits = published.get("quant_method"), published.get("bits", 4)
        if method not in ("gptq", "awq"):
            return None
        named = (published.get(key) for key in ("checkpoint_format", "format", "version"))
        usual = "gemm" if method == "awq" else "gptq"
        variant = str(next(filter(None, named), usual)).lower()
        if (method, variant, bits) == ("awq", "gemm", 4):
            return cls(4, is_awq=True, zero_offset=0)
        if method == "gptq" and variant in ("gptq", "gptq_v2") and bits in (2, 4, 8):
            return cls(int(bits), is_awq=False, zero_offset=1 if variant == "gptq" else 0)
        raise TrainingError(
            f"the base model is quantised with {method} in the variant {variant:.40} with "
            f"{bits!s:.10} bits, which cannot be read; use a usual version with 4 bits, or the "
            "original model with train.base_bits = 4"
        )

    def _unpacked(self, words: torch.Tensor) -> torch.Tensor:
        """Return the codes that follow each other along the rows of a matrix of words."""
        if words.dtype != torch.int32:
            raise TrainingError(f"the base model packs its codes into {words.dtype}, not int32")
        places = _AWQ_PLACES if self.is_awq else range(WORD_BITS // self.bits)
        shifts = self.bits * torch.tensor(places, dtype=torch.int32)
        codes: torch.Tensor = (words[..., None] >> shifts) & (2**self.bits - 1)
        return codes.flatten(1)

    def weight(self, parts: Mapping[str, Any]) -> torch.Tensor:
        """Return a layer's weight in float32. `parts[name][...]` reads one of its tensors."""
        words, scales = parts[CODES][...], parts["scales"][...].float()
        # AWQ packs neighbouring outputs into a word, and GPTQ neighbouring inputs.
        codes = self._unpacked(words).T if self.is_awq else self._unpacked(words.T)
        zeros = (self._unpacked(parts["qzeros"][...]) + self.zero_offset) % 2**self.bits
        inputs = codes.shape[1]
        if "g_idx" in parts:
            groups = parts["g_idx"][...].long()
        else:
            groups = torch.arange(inputs) * len(scales) // inputs
        weight: torch.Tensor = (codes - zeros.T[:, groups]) * scales.T[:, groups]
        return weight.contiguous()
