"""The names that every adapter takes from its framework's Horovod, with their types.

Type checkers import them from here; ``exports`` fetches their values.
"""

from collections.abc import Callable
from typing import Any

Adasum: int
Average: int
Max: int
Min: int
Product: int
Sum: int
Compression: Any
ccl_built: Callable[[], bool]
cuda_built: Callable[[], bool]
ddl_built: Callable[[], bool]
gloo_built: Callable[[], bool]
gloo_enabled: Callable[[], bool]
mpi_built: Callable[[], bool]
mpi_enabled: Callable[[], bool]
mpi_threads_supported: Callable[[], bool]
nccl_built: Callable[[], int]
rocm_built: Callable[[], bool]
