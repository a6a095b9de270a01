"""The tensors of ResNet-50, block by block."""

from __future__ import annotations

Shape = tuple[int, ...]

FORWARD = 1 / 3
"""The part of a step's computation that comes before backward."""

NOISE, NOISE_SCALE = 4_000_000, 0.01
"""A gradient is a random slice of so many normal numbers of this size, which each rank draws."""


def resnet_50(width: int = 64) -> list[list[Shape]]:
    """Return the shapes of its 161 tensors in 18 blocks; the real one has a width of 64."""

    def convolution(inputs: int, outputs: int, kernel: int) -> list[Shape]:
        return [(outputs, inputs, kernel, kernel), (outputs,), (outputs,)]

    blocks, inputs = [convolution(3, width, 7)], width
    for stage, count in enumerate((3, 4, 6, 3)):
        inner = width << stage
        for _ in range(count):
            block = convolution(inputs, inner, 1) + convolution(inner, inner, 3)
            block += convolution(inner, 4 * inner, 1)
            block += convolution(inputs, 4 * inner, 1) if inputs != 4 * inner else []
            blocks.append(block)
            inputs = 4 * inner
    return [*blocks, [(1000, inputs), (1000,)]]
