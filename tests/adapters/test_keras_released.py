"""From a checkpoint of every release, ``fit`` ends with the weights that it gave then."""

from __future__ import annotations

import numpy as np
from rank import Rank
from ranks import Job, on_ranks
from released import RELEASES, stored_by
from released.keras_sample import CASES, fit


@on_ranks([Job(2, adapter="tensorflow")])
def test_checkpoints_of_every_release_keep_their_meaning(me: Rank) -> None:
    for release in RELEASES:
        with stored_by(release) as folder:
            for case in (folder / "keras" / name for name in CASES):
                error = np.abs(fit(case, "zeros") - np.load(case / f"next{me.rank}.npy")).max()
                assert max(me.gather(error)) < 1e-6, (release, case.name, error)
