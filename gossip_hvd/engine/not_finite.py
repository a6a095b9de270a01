"""Remembers when a model's gradients have ceased to be finite, as far as its all-reduces see that.

Those that round find each tensor's peak anyway. The others report nothing.
"""

from __future__ import annotations


class NotFiniteGradients:
    """Follows the reductions of one engine; all ranks are told the same.

    Attributes:
        began: the last step, counted from 1, whose gradients were not finite although those of the
            step before it are known to have been; 0 if there is none, or if later ones were finite.
    """

    def __init__(self) -> None:
        self.began = self._step = 0
        self._is_finite = self._was_finite = True

    def note(self, number: int, *, is_finite: bool) -> None:
        """Take the result for some or all gradients of the round with this number."""
        if (step := number + 1) != self._step:
            self.began = 0 if self._is_finite else self.began
            self._was_finite = self._is_finite and step == self._step + 1
            self._step, self._is_finite = step, True
        self._is_finite &= is_finite
        if self._was_finite and not is_finite:
            self.began = step
