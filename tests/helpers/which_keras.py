"""Which Keras is tested: that of ``tf.keras``. This imports no framework."""

from __future__ import annotations

import os
from importlib.metadata import distributions

KERAS = "tf_keras" if os.environ.get("TF_USE_LEGACY_KERAS") == "1" else "keras"
"""The name of the package."""

KERAS_2 = any(found.version.startswith("2.") for found in distributions(name=KERAS))
