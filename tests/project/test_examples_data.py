"""The examples read images and texts as people have them, or name the file and the cause."""

import gzip
import shutil
from argparse import Namespace

import numpy as np
import pytest
from example_modules import example
from PIL import Image

images, image_files, corpus = map(example, ("images", "image_files", "corpus"))

RAMP = np.add.outer(np.arange(48) * 4, np.arange(64)).astype(np.uint8)
PICTURE = Image.fromarray(RAMP).convert("RGB")
TEXT = "Ein Café in Zürich – привет, мир.\n\nThe second paragraph.\n" * 40


@pytest.fixture
def data(tmp_path):
    for folder in ("train/cat", "train/dog", "val/cat", "val/dog"):
        (tmp_path / folder).mkdir(parents=True)
        PICTURE.save(tmp_path / folder / "one.png")
    return tmp_path


def read(data):
    return images.train_and_test(Namespace(data=data, pixels=32, paper=None))


def turned(file):
    tags = Image.Exif()
    tags[0x112] = 6
    PICTURE.transpose(Image.Transpose.ROTATE_90).save(file, exif=tags)


SAVED = {
    "turned.jpg": turned,
    "turned.png": turned,
    "turned.tif": turned,
    **dict.fromkeys(
        ("wide.png", "wide.tif", "wide.pgm"),
        lambda file: Image.fromarray(RAMP.astype(np.uint16) * 257).save(file),
    ),
    "cmyk.jpg": lambda file: PICTURE.convert("CMYK").save(file),
    "palette.png": lambda file: Image.fromarray(RAMP).convert("P").save(file, transparency=b"\1\2"),
    "png.JPEG": lambda file: PICTURE.convert("RGBA").save(file, "PNG"),
}


@pytest.mark.parametrize("name", SAVED)
def test_an_image_has_the_pixels_that_a_viewer_shows(name, tmp_path):
    SAVED[name](tmp_path / name)
    np.testing.assert_allclose(image_files.read_image(f"{tmp_path / name}"), PICTURE, atol=3)


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (lambda file: file.write_bytes(b""), "cannot identify"),
        (lambda file: file.write_bytes(file.read_bytes()[:-100]), "truncated"),
        (lambda file: Image.fromarray(RAMP / np.float32(255)).save(file, "TIFF"), "32 bits"),
    ],
)
def test_an_unreadable_image_is_named(damage, cause, data):
    PICTURE.save(file := data / "train/dog/two.jpg")
    damage(file)
    train, _ = read(data)
    for load in (lambda: train.crop(2), lambda: train.shard(0, 1, threads=2)):
        with pytest.raises(image_files.ImageError, match=f"dog/two.jpg cannot be read.*{cause}"):
            load()


def test_litter_is_no_data_and_other_files_are_named(data, capsys):
    for folder in ("train/.ipynb_checkpoints", "train/cat/.ipynb_checkpoints", "val/__MACOSX"):
        (data / folder).mkdir()
        PICTURE.save(data / folder / "one.png")
    for name in ("._one.png", "Thumbs.db"):
        (data / "train/cat" / name).write_bytes(b"\0")
    assert [[label for _, label in part.files] for part in read(data)] == [[0, 1], [0, 1]]
    assert not capsys.readouterr().err

    (data / "train/cat/photo.heic").touch()
    (data / "val/dog/one.png").rename(data / "val/loose.png")
    read(data)
    said = capsys.readouterr().err
    assert all(words in said for words in ("photo.heic", "loose.png", "val has no image of dog"))


def test_linked_folders_count(data):
    (data / "train/cat/more").symlink_to(data / "val/cat")
    assert [label for _, label in read(data)[0].files] == [0, 0, 1]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda top: shutil.rmtree(top / "val/dog"), "only train has dog"),
        (lambda top: (top / "val/dog").rename(top / "val/Dog"), "has dog; only val has Dog"),
        (lambda top: (top / "train/dog/one.png").unlink(), "train has no image of dog"),
        (lambda top: shutil.rmtree(top / "val"), "images in val/CLASS"),
    ],
)
def test_a_missing_class_is_named(change, message, data):
    change(data)
    with pytest.raises(SystemExit, match=message):
        read(data)


def test_ranks_meet_while_they_load_their_shards(data, monkeypatch):
    for number in range(9):
        Image.new("L", (8, 8), number).save(data / f"train/cat/{number}.png")
    monkeypatch.setattr(images, "IMAGES_BETWEEN_BARRIERS", 2)
    for rank, greys in enumerate(([0, 2, 4, 6], [1, 3, 5, 7])):
        barriers = []
        shard, _ = read(data)[0].shard(rank, 2, 3, lambda met=barriers: met.append(None))
        assert (shard.shape, len(barriers)) == ((5, 36, 36, 3), 3)
        assert shard[:4, 0, 0, 0].tolist() == greys


@pytest.mark.parametrize("ranks", [1, 3, 7])
@pytest.mark.parametrize("text", [TEXT, "語" * 5000, "a b", ""], ids=len)
def test_the_ranks_pieces_are_the_whole_text(text, ranks, tmp_path, monkeypatch):
    monkeypatch.setattr(corpus, "PIECE", 101)
    (file := tmp_path / "corpus.txt").write_bytes(text.replace("\n", "\r\n").encode("utf-8-sig"))
    found = [[one.text() for one in corpus.pieces(file, rank, ranks)] for rank in range(ranks)]
    assert {*map(len, found)} == {corpus.count_pieces(file, ranks)}
    pieces = [piece for of_rank in found for piece in of_rank]
    assert "".join(pieces) == corpus.read_text(file) == text
    if " " in text:
        assert [word for piece in pieces for word in piece.split()] == text.split()


@pytest.mark.parametrize(
    "content",
    [TEXT.encode("cp1252", "replace"), TEXT.encode("utf-16"), gzip.compress(TEXT.encode())],
    ids=["cp1252", "utf-16", "gzip"],
)
def test_a_file_that_is_not_in_utf_8_is_named(content, tmp_path):
    (file := tmp_path / "corpus.txt").write_bytes(content)
    with pytest.raises(SystemExit, match=r"corpus\.txt is not a text in UTF-8"):
        corpus.read_text(file)
