"""Operations on a whole model across ranks: merging, broadcasts, checkpoints and resuming."""
