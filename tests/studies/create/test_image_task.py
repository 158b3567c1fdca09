"""The image template's reading of a site's folder."""

from PIL import Image

from fedbucket.studies.create.image_task import read_folder


def test_copies_in_hidden_folders_are_not_read(tmp_path):
    folder = tmp_path / ".images"  # the site's folder is read even if it is hidden itself
    for name in ("disc/a.png", "disc/.ipynb_checkpoints/a-checkpoint.png", "disc/._a.png", "cross/march/b.png"):
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (28, 28)).save(path)
    _, labels = read_folder(folder)
    assert labels.tolist() == [2, 0]  # the indices of "cross" and "disc" in the template's LABELS
