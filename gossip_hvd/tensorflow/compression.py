"""The names of ``horovod.tensorflow.compression``, for scripts that import them from there."""

from horovod.tensorflow.compression import Compression, Compressor, FP16Compressor, NoneCompressor

__all__ = ["Compression", "Compressor", "FP16Compressor", "NoneCompressor"]
