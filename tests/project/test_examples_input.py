"""Each framework's input pipeline gives the crops of ``examples/images.py``, to the right ranks."""

import tempfile
from argparse import Namespace
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from example_modules import example
from installed import needs
from PIL import Image
from ranks import Job, on_ranks

COUNT, PIXELS = 8, 28
RAMP = np.add.outer(np.arange(48) * 2, np.arange(64) * 2).astype(np.uint8)


@contextmanager
def folder(**options):
    """Yield options, and training and test images; each image is a class of its own."""
    turn = Image.Exif()
    turn[0x112] = 6
    with tempfile.TemporaryDirectory() as top:
        for label in range(COUNT):
            image = Image.fromarray(np.dstack([RAMP, RAMP.T[:48, :1] + 0 * RAMP, 0 * RAMP + label]))
            for part in ("train", "val"):
                (file := Path(top, part, f"{label}", "one.jpg")).parent.mkdir(parents=True)
                if label == 1:
                    image.transpose(Image.Transpose.ROTATE_90).save(file, exif=turn)
                elif label == 2:
                    Image.fromarray(RAMP.astype(np.uint16) * 257).save(file, "PNG")
                else:
                    image.convert({3: "CMYK", 4: "L"}.get(label, "RGB")).save(file)
        usual = {"batch": 2, "epochs": 2, "workers": 0, "seed": 0, "ring": False, "paper": None}
        args = Namespace(data=Path(top), pixels=PIXELS, **usual | options)
        yield args, *example("images").train_and_test(args)


def assert_is_a_window(crop, stored):
    windows = np.lib.stride_tricks.sliding_window_view(stored, crop.shape)
    assert any((windows == one).all((3, 4, 5)).any() for one in (crop, crop[:, ::-1]))


@on_ranks([Job(2)])
def test_the_batches_of_pytorch(job):
    import torch

    import gossip_hvd.torch as hvd

    images, make = example("images"), example("torch_input").Input
    for ring in (False, True):
        with folder(ring=ring) as (args, train, test):
            loader, (stored, _) = make(args, torch.device("cpu")), train.shard(0, 1)
            for batches, _ in zip(loader.epochs(train, 0), range(3), strict=False):
                crops, labels = map(torch.cat, zip(*batches, strict=True))
                assert sorted(hvd.allgather(labels).tolist()) == [*range(COUNT)]
                assert crops.shape == (COUNT // 2, 3, PIXELS, PIXELS)
            for crops, labels in next(loader.epochs(train, 0)):
                found = (crops.permute(0, 2, 3, 1).numpy() - images.OFFSET) / images.SCALE
                if ring:
                    assert_is_a_window(found[0].round(), stored[labels[0]])
            for crops, labels in loader.each_once(test):
                np.testing.assert_allclose(crops, [test[i][0] for i in labels], atol=1e-6)


@pytest.mark.extended
@needs("keras", "3.5", "the ring shuffle")
@on_ranks([Job(2, adapter="tensorflow")])
def test_the_batches_of_keras(job):
    import tensorflow as tf

    import gossip_hvd.keras as hvd

    keras_input = example("keras_input")

    def epoch_of(batches, number):
        batches.on_epoch_begin(number)
        crops, classes = map(np.concatenate, zip(*batches.dataset, strict=True))
        batches.on_epoch_end(number)
        labels = classes.argmax(1)
        assert sorted(np.concatenate(hvd.allgather_object(labels))) == [*range(COUNT)]
        assert (crops.dtype, batches.meter.reading().samples) == (np.uint8, COUNT // 2)
        return crops, labels

    with folder(workers=2) as (args, train, test):
        batches = keras_input.TrainingInput(train, args, 2)
        first, second, again = (epoch_of(batches, number)[0] for number in (0, 1, 0))
        assert (first == again).all()
        assert (first != second).any()

        # Nothing is prefetched behind the meter, which would count waits that no step has.
        batches.on_epoch_begin(0)
        next(iter(batches.dataset))
        assert batches.meter.reading().samples == args.batch

        args.ring, (stored, _) = True, train.shard(0, 1)
        for crop, label in zip(
            *epoch_of(keras_input.TrainingInput(train, args, 2), 0), strict=True
        ):
            assert_is_a_window(crop, stored[label])

        tested = keras_input.each_once(test, args)
        for crop, one_hot in tested.unbatch():
            np.testing.assert_allclose(crop, test.crop(np.argmax(one_hot)), atol=3)
        file = Path(test.files[6 + hvd.rank()][0])
        file.write_bytes(file.read_bytes()[:-100])
        with pytest.raises(tf.errors.OpError, match=f"{file} cannot be read"):
            list(tested)
